"""Generates flow records in which every field is random."""

from rocinante.flows import FlowFlag, FlowRecord, FlowTuple, TcpState
from rocinante.flows.field_mask import FIELD_NAMES

NOW_MS = 1000
FLAGS = {f"flags.{flag.name.lower()}": flag for flag in FlowFlag if f"flags.{flag.name.lower()}" in FIELD_NAMES}
ALL_FLAGS = FlowFlag(sum(FLAGS.values()))


def random_record(rng, number, family, is_fixed):
    def endpoint(host, is_v6):
        return f"[2001:db8::{host + 1:x}]:80" if is_v6 else f"10.1.0.{host + 1}:80"

    def is_v6():
        return rng.random() < 0.3 and (family == 6 or not is_fixed)

    reply_v6 = is_v6()
    return FlowRecord(
        FlowTuple.from_text("tcp", endpoint(number, family == 6), endpoint(200, family == 6)),
        tcp_state=rng.choice(list(TcpState)),
        flags=FlowFlag(rng.randrange(32)) & ALL_FLAGS,
        deadline_ms=rng.choice([0, NOW_MS + 50, NOW_MS + 5000]),
        updated_ms=rng.randrange(1, 100),
        mark=rng.getrandbits(32),
        backend=rng.choice([None, endpoint(0, False), endpoint(1, is_v6())]),
        backend_name="" if is_fixed else rng.choice(["", "web", "db"]),
        reply=rng.choice([None, FlowTuple.from_text("tcp", endpoint(3, reply_v6), endpoint(number, reply_v6))]),
        application_data=b"" if is_fixed else rng.randbytes(rng.randrange(3)),
        **{name: rng.getrandbits(64) for name in FIELD_NAMES if name.startswith(("packets", "bytes"))},
    )
