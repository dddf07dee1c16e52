"""Groups of gateways or directors: their names in the agent list, and the check that each group has its own zone."""

from contextlib import closing
from pathlib import Path
from typing import Final

from rocinante.agents.control_client import default_socket_path
from rocinante.agents.errors import AgentError
from rocinante.cli.common import CliSettings
from rocinante.errors import EXIT_USAGE, RocinanteError
from rocinante.flows.key import zone_for_group

_GROUP_PREFIX: Final = "group "
_LOCATION_SEPARATOR: Final = ", "
_COLLISION_CHECK_TIMEOUT_S: Final = 2.0


def format_location(kind: str, group: str, control: Path | None) -> str:
    """Returns the location that an agent reports: its group, and its control socket unless that is the default."""
    parts = [f"{_GROUP_PREFIX}{group}"] if group else []
    parts += [str(control)] if control not in (None, default_socket_path(kind)) else []
    return _LOCATION_SEPARATOR.join(parts)


def check_zone_collision(cli_settings: CliSettings, kind: str, group: str) -> None:
    """Raises AgentError if agents of a different group or kind map to the same zone as `group`.

    If the cluster does not respond, the agent starts anyway, because collisions are rare and the next start repeats the
    check."""
    try:
        with closing(cli_settings.create_client()) as client:
            agents = client.cluster.agents(timeout_s=_COLLISION_CHECK_TIMEOUT_S)
    except RocinanteError:
        return
    zone = zone_for_group(group)
    for agent in agents:
        if agent.kind not in ("conntrack", "ipvs") or not agent.place.startswith(_GROUP_PREFIX):
            continue
        other_group = agent.place.partition(_LOCATION_SEPARATOR)[0].removeprefix(_GROUP_PREFIX)
        if (agent.kind, other_group) != (kind, group) and zone_for_group(other_group) == zone:
            raise AgentError(
                f'--group {group}: its flows would be mixed with those of group "{other_group}" of the {agent.kind} '
                f"agent (both map to zone {zone}): choose a different name",
                EXIT_USAGE,
            )
