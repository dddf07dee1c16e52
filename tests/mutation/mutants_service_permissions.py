"""Mutants that remove one rule by which a token is limited to its services."""

from __future__ import annotations

from typing import Final

from tests.mutation.mutant import Mutant, mutant

_ACCESS: Final = "server/auth/flow_access.py"
_PERMISSIONS: Final = "server/auth/permissions.py"
_SESSION: Final = "flows/session.py"
_POOL: Final = "backends/pool.py"
_KEYS_TEST: Final = "service_token_writes_only_records_of_its_balancers"
_COVERS_TEST: Final = "permission_covers_only_narrower_ones"
_FILTER_TEST: Final = "filter_must_name_only_permitted_services"


def _define(test_file: str, *rules: tuple[str, str, str, str, str]) -> list[Mutant]:
    """Each rule has the mutant's name, its file, the old and the new text, and the test without its prefix."""
    return [
        mutant(f"permissions: {name}", "docs/access.md", (file, old, new), script=f"{test_file}::test_{test}")
        for name, file, old, new, test in rules
    ]


_RULES: Final = _define(
    "tests/unit/server/auth/test_service_permissions.py",
    (
        "a name is a prefix",
        _PERMISSIONS,
        'self.service in ("", other.service)',
        "other.service.startswith(self.service)",
        _COVERS_TEST,
    ),
    ("an agent may drain", _PERMISSIONS, "return not write", "return True", _COVERS_TEST),
    ("any zone includes the services", _PERMISSIONS, " and self.zone in (None, SESSION_ZONE)", "", _COVERS_TEST),
    ("intents are writable", _ACCESS, " or (write and parsed.kind not in _WRITABLE_KINDS)", "", _KEYS_TEST),
    ("a key may name two services", _SESSION, " or not source.startswith(_HASH_PREFIX):", ":", _KEYS_TEST),
    ("a key may have a second port", _SESSION, "is None or destination_port or", "is None or", _KEYS_TEST),
    ("the status bit is ignored", _SESSION, "address.is_status == (kind > LISTING_PORT)", "True", _KEYS_TEST),
    ("any origin is writable", _ACCESS, "None or not is_local or", "None or", "other_origin_needs_permission_for_zone"),
    (
        "the fast path ignores the origin",
        _ACCESS,
        "if is_local and principal.session_matcher",
        "if principal.session_matcher",
        "other_origin_needs_permission_for_zone",
    ),
    (
        "a report may name any stick table",
        _ACCESS,
        "if entry.stick_servers:",
        "if False:",
        "report_names_stick_servers_only_with_permission_for_stick_tables",
    ),
    (
        "a report may have any address",
        _ACCESS,
        "if not is_valid:",
        "if False:",
        "report_with_invalid_address_is_rejected",
    ),
    ("a filter may name a network", _ACCESS, " and network.mask == _SINGLE_ADDRESS_MASK", "", _FILTER_TEST),
    ("a filter keeps all zones", _ACCESS, "flow_filter, zone=SESSION_ZONE,", "flow_filter,", _FILTER_TEST),
    (
        "a deletion may name the status records",
        _ACCESS,
        "(write and any(",
        "(False and any(",
        "deletion_by_filter_cannot_select_status_records",
    ),
    (
        "two services may share an abbreviation",
        "server/auth/access_file.py",
        "if other != permission.scope:",
        "if False:",
        "access_file_rejects_names_with_same_abbreviation",
    ),
    (
        "a pipeline forgets the balancers of all services",
        "server/monitoring/balancers.py",
        "if services is None or",
        "if True or",
        "forget_closes_only_balancers_of_permitted_services",
    ),
)
_NETWORKS: Final = _define(
    "tests/unit/agents/affinity/test_networks.py",
    (
        "any listing makes a guest",
        _POOL,
        "exists and self.config.allows_guest(backend)",
        "exists",
        "listing_outside_networks_makes_no_guest",
    ),
    (
        "a reload keeps all guests",
        _POOL,
        "if not config.allows_guest(guest.backend):",
        "if False:",
        "reload_forgets_guests_outside_networks",
    ),
    (
        "a route cookie leads anywhere",
        "agents/services/listings.py",
        "is not None and self._pool.config.allows_guest(backend) else",
        "is not None else",
        "route_cookie_finds_no_listing_outside_networks",
    ),
)
SERVICE_PERMISSIONS: Final = (*_RULES, *_NETWORKS)
