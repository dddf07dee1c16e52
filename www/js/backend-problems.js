// Decides which backends need attention, and arranges the status table so that they come first.
import { formatCount, formatNames } from "./format.js";

/** The kinds of problems, the most urgent first. */
export const PROBLEMS = ["down", "suspect", "flapping", "draining", "disabled"];

export const countOf = (count, noun) => `${formatCount(count)} ${noun}${count === 1 ? "" : "s"}`;

export const isInService = (backend) => backend.state === "enabled" && !backend.draining_in_file && !backend.drains_itself;

/** Returns one of PROBLEMS, or "". A backend with a stored state is expected to fail, so that state counts instead. */
export function findProblem(backend) {
  if (backend.state !== "enabled") return backend.state;
  if (backend.health === "down" || backend.health === "suspect") return backend.health;
  if (backend.is_flapping) return "flapping";
  return isInService(backend) ? "" : "draining";
}

const listBackends = ({ name, backends, unconfirmed }) =>
  backends.map((backend) => ({
    ...backend,
    kind: "backend",
    key: `backend ${backend.address} ${name}`,
    service: name,
    unconfirmed,
    problem: findProblem(backend),
  }));

/** Returns the text next to the page's title. An address that several services share counts once. */
export function summarize(services) {
  const backends = services.flatMap(listBackends);
  const count = (items) => new Set(items.map(({ address }) => address)).size;
  const problems = PROBLEMS.map((name) => [count(backends.filter(({ problem }) => problem === name)), name]).filter(([number]) => number).map((
    [number, name],
  ) => `${formatCount(number)} ${name}`);
  const unconfirmed = services.filter((service) => service.unconfirmed.length).length;
  if (unconfirmed) problems.push(`${countOf(unconfirmed, "service")} unconfirmed`);
  return `${formatCount(count(backends))} in ${countOf(services.length, "service")}${problems.length ? `: ${problems.join(", ")}` : ""}`;
}

/** Returns the table's rows: the problems of all services, the backends that are safe to stop, and then each service's other backends. */
export function arrangeRows(services) {
  const problems = services.flatMap(listBackends).filter(({ problem }) => problem).sort((a, b) => PROBLEMS.indexOf(a.problem) - PROBLEMS.indexOf(b.problem));
  const notes = listNotes(services);
  const finished = problems.filter((backend) => backend.safe_to_stop);
  const rows = [...problems.filter((backend) => !backend.safe_to_stop), ...(notes.length ? [{ kind: "notes", key: "notes", notes }] : [])];
  if (rows.length) rows.unshift({ kind: "heading", key: "problems", title: "Needs attention", summary: "" });
  if (finished.length) rows.push({ kind: "heading", key: "finished", title: "Safe to stop", summary: "" }, ...finished);
  const unconfirmedFirst = [...services].sort((a, b) => !a.unconfirmed.length - !b.unconfirmed.length);
  return rows.concat(unconfirmedFirst.flatMap(listServiceRows));
}

function listServiceRows(service) {
  const { name, balancers, backends, unconfirmed } = service;
  const others = listBackends(service).filter(({ problem }) => !problem);
  const above = backends.length - others.length;
  const facts = [
    `${countOf(balancers, "balancer")} ${balancers === 1 ? "follows" : "follow"} its states`,
    unconfirmed.length && "unconfirmed",
    above && `${formatCount(above)} of ${countOf(backends.length, "backend")} listed above`,
  ];
  return [{ kind: "heading", key: `service ${name}`, title: name, summary: facts.filter(Boolean).join(" · ") }, ...others];
}

/** Lists each cause and warning once, because one lost link or host affects many services. */
function listNotes(services) {
  const namesByText = new Map();
  const add = (text, name) => namesByText.set(text, [...(namesByText.get(text) ?? []), name]);
  for (const { name, unconfirmed, absent = [] } of services) {
    for (const cause of unconfirmed) add(`cannot vouch for ${cause}${absent.includes(cause) ? "; drains wait until it returns or is forgotten" : ""}`, name);
  }
  for (const { name, warnings = [] } of services) for (const warning of warnings) add(`warning: ${warning}`, name);
  return [...namesByText].map(([text, names]) => `${formatNames(names)}: ${text}`);
}
