"""Finds tasks that use a variable of a role that their play has not loaded.

Ansible reports that only when it evaluates the expression, which may be in a warning or a rescue that no scenario
reaches. A task sees the roles that its play or its file imports, and those through which it was included."""

import json
import re
from functools import cache

import pytest

from tests.e2e.ansible.commands import COLLECTION, load_yaml

pytestmark = pytest.mark.slow

PLAYBOOKS = sorted(path.name for path in (COLLECTION / "playbooks").glob("*.yml"))
SECTIONS = ("pre_tasks", "tasks", "post_tasks", "block", "rescue", "always")
REQUIRED_NAME = re.compile(r"""(?<![\w.'/])[a-z]+_\w+\b(?!":|[\w.]* \| default| is (?:un|not )?defined)""")
ROLL_DEFAULTS = load_yaml("roles/roll/defaults/main.yml")
"""They name the tasks that a rolling update includes."""
load_cached = cache(load_yaml)


@cache
def index_variables():
    """Returns the role and the value of each variable in a role's `vars`."""
    roles = (path.parts[-3] for path in COLLECTION.glob("roles/*/vars/main.yml"))
    return {name: (role, value) for role in roles for name, value in load_yaml("roles", role, "vars/main.yml").items()}


def list_children(task):
    roles = ({"role": item} if isinstance(item, str) else item for item in task.get("roles", ()))
    imports = [{"ansible.builtin.import_role": {"name": item["role"]}} | item for item in roles]
    return imports + [child for section in SECTIONS for child in task.get(section, ())]


def list_imported_roles(task):
    own = {task["ansible.builtin.import_role"]["name"]} if "ansible.builtin.import_role" in task else set()
    return own.union(*map(list_imported_roles, list_children(task)))


def list_included_files(task, role, variables):
    """Returns the role and the name of each task file that a task may include."""
    for action, target in task.items():
        if action.endswith("_role"):
            roles, files = target["name"], target.get("tasks_from", "main")
        elif action.endswith(("include_tasks", "import_tasks")):
            roles, files = role, target if isinstance(target, str) else target["file"]
        else:
            continue
        # An expression can yield any of its words, or the value of one.
        roles, files = ([variables.get(word, word) for word in re.findall(r"\w+", text)] for text in (roles, files))
        candidates = ((each, f"{file}.yml") for each in roles for file in files)
        return [pair for pair in candidates if pair in list_task_files()]
    return []


@cache
def list_task_files():
    return [(path.parts[-3], path.name) for path in COLLECTION.glob("roles/*/tasks/*.yml")]


def find_undefined(value, loaded_roles, known):
    for name in set(REQUIRED_NAME.findall(json.dumps(value))) & index_variables().keys() - known:
        owner, definition = index_variables()[name]
        yield from find_undefined(definition, loaded_roles, known | {name}) if owner in loaded_roles else [name]


def find_problems(task, role, loaded_roles, variables, parents=()):
    tested = re.findall(r"(\w+)[\w.]* \| default", str(task.get("when")))
    variables = dict.fromkeys(tested) | variables | task.get("vars", {})
    included = [pair for pair in list_included_files(task, role, variables) if pair not in parents]
    own = {key: value for key, value in task.items() if key not in (*SECTIONS, "roles")}
    names = find_undefined(own, loaded_roles | {owner for owner, _ in included}, set(variables))
    yield from (f"{name} in {task.get('name')!r}" for name in names)
    for child in list_children(task):
        yield from find_problems(child, role, loaded_roles, variables, parents)
    for owner, file in included:
        block = {"block": load_cached("roles", owner, "tasks", file)}
        roles = loaded_roles | {owner} | list_imported_roles(block)
        yield from find_problems(block, owner, roles, variables, (*parents, (owner, file)))


@pytest.mark.parametrize("name", PLAYBOOKS)
def test_plays_load_the_variables_of_their_tasks(name):
    problems = set()
    for play in (item for item in load_yaml("playbooks", name) if "hosts" in item):
        roles = list_imported_roles(play) | {path.split("/")[-3] for path in play.get("vars_files", ())}
        problems |= {f"{play['name']}: {problem}" for problem in find_problems(play, "", roles, ROLL_DEFAULTS)}
    assert not problems, "\n".join(sorted(problems))
