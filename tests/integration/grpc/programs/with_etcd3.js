// npm's `etcd3`: keys, a transaction, a watch, a lease, a lock, an election.
import assert from "node:assert";
import { Etcd3 } from "etcd3";

const client = new Etcd3({ hosts: process.argv[2].split(",") });

await client.delete().all();
await client.put("/js/a").value("1");
assert.equal(await client.get("/js/a").string(), "1");
assert.deepEqual(await client.getAll().prefix("/js/").strings(), { "/js/a": "1" });
const done = await client.if("/js/a", "Value", "==", "1").then(client.put("/js/b").value("2")).commit();
assert.ok(done.succeeded);

const watcher = await client.watch().prefix("/js/w").create();
const seen = new Promise((resolve) => watcher.on("put", resolve));
await client.put("/js/w1").value("seen");
assert.equal((await seen).value.toString(), "seen");
await watcher.cancel();

const lease = client.lease(10);
await lease.put("/js/leased").value("x");
await lease.revoke();
assert.equal(await client.get("/js/leased").string(), null);

const lock = await client.lock("js").ttl(10).acquire();
await assert.rejects(client.lock("js").ttl(10).acquire());
await lock.release();
await client.lock("js").do(async () => {});

const election = client.election("js", 10);
const campaign = election.campaign("one");
await new Promise((resolve, reject) => campaign.on("elected", resolve).on("error", reject));
assert.equal(await election.leader(), "one");
const observer = await election.observe();
assert.equal(observer.leader(), "one");
const other = client.election("js", 10).campaign("two");
const elected = new Promise((resolve, reject) => other.on("elected", resolve).on("error", reject));
await campaign.resign();
await elected;
assert.equal(await election.leader(), "two");
await observer.cancel();
await other.resign();
client.close();

console.log("well");
process.exit(0); // timers of the package may keep the process for half a minute, at etcd too
