"""The numbers in ctnetlink messages (linux/netfilter/nfnetlink_conntrack.h), under the kernel's names where it has any.

A message has a netlink header, an nfnetlink header, and a tree of attributes. The headers of messages and attributes
use the host's byte order, and the values use the network's. The integers are also compiled into the byte loops
(`compiled.py`)."""

import sys
from typing import Final

LOW_BYTE: Final = int(sys.byteorder == "big")
"""Position of the lower byte of a 16-bit integer in a header."""
LOW_HALF: Final = 2 * LOW_BYTE
"""Position of the lower half of a message's 32-bit length."""

# --- messages

TYPE_OFFSET: Final = 4
FLAGS_OFFSET: Final = 6
SEQUENCE_OFFSET: Final = 8
PORT_OFFSET: Final = 12
HEADER_BYTES: Final = 16
ATTRIBUTES_OFFSET: Final = 20

CT_NEW: Final = 0x100
CT_GET: Final = 0x101
CT_DELETE: Final = 0x102
EXPECTATION_NEW: Final = 0x200

REQUEST: Final = 0x1
DUMP_INTERRUPTED: Final = 0x10
"""Flag in dump responses which indicates that the table changed during the dump (NLM_F_DUMP_INTR)."""
EXCLUSIVE: Final = 0x200
CREATE: Final = 0x400

AF_INET: Final = 2
AF_INET6: Final = 10

# --- attributes

ATTRIBUTE_HEADER_BYTES: Final = 4
NESTED: Final = 0x8000
TYPE_MASK: Final = 0x3FFF

CTA_TUPLE_ORIG: Final = 1
CTA_TUPLE_REPLY: Final = 2
CTA_STATUS: Final = 3
CTA_PROTOINFO: Final = 4
CTA_HELP: Final = 5
CTA_NAT_SRC: Final = 6
CTA_TIMEOUT: Final = 7
CTA_MARK: Final = 8
CTA_COUNTERS_ORIG: Final = 9
CTA_COUNTERS_REPLY: Final = 10
CTA_NAT_DST: Final = 13
CTA_SEQ_ADJ_ORIG: Final = 15
CTA_SEQ_ADJ_REPLY: Final = 16
CTA_ZONE: Final = 18
CTA_LABELS: Final = 22
CTA_SYNPROXY: Final = 24

CTA_TUPLE_IP: Final = 1
CTA_TUPLE_PROTO: Final = 2
CTA_TUPLE_ZONE: Final = 3
CTA_IP_V4_SRC: Final = 1
CTA_IP_V6_SRC: Final = 3
"""The type of a destination follows that of its source."""
CTA_PROTO_NUM: Final = 1
CTA_PROTO_SRC_PORT: Final = 2
CTA_PROTO_DST_PORT: Final = 3
CTA_PROTO_ICMP_ID: Final = 4
CTA_PROTO_ICMPV6_ID: Final = 7
"""The types of the ICMP type and code follow that of the identifier."""

CTA_PROTOINFO_TCP: Final = 1
CTA_PROTOINFO_TCP_STATE: Final = 1
CTA_PROTOINFO_TCP_FLAGS_ORIGINAL: Final = 4
CTA_PROTOINFO_TCP_FLAGS_REPLY: Final = 5
CTA_HELP_NAME: Final = 1
CTA_NAT_V4_MINIP: Final = 1
CTA_NAT_PROTO: Final = 3
CTA_NAT_V6_MINIP: Final = 4
CTA_PROTONAT_PORT_MIN: Final = 1
CTA_PROTONAT_PORT_MAX: Final = 2

# --- values

ICMP: Final = 1
TCP: Final = 6
UDP: Final = 17
ICMPV6: Final = 58
ICMP_ECHO: Final = 8
ICMP_ECHO_REPLY: Final = 0
ICMPV6_ECHO: Final = 128
ICMPV6_ECHO_REPLY: Final = 129

# The members of `ConntrackStatus` and `TcpState` that the hot paths compare.
EXPECTED: Final = 0x1
SEEN_REPLY: Final = 0x2
ASSURED: Final = 0x4
CONFIRMED: Final = 0x8
SRC_NAT: Final = 0x10
DST_NAT: Final = 0x20
SEQ_ADJUST: Final = 0x40
OFFLOAD: Final = 0x4000
SYN_SENT: Final = 1
SYN_RECV: Final = 2
ESTABLISHED: Final = 3
TIME_WAIT: Final = 7
CLOSE: Final = 8
SYN_SENT2: Final = 9
NO_STATE: Final = 0xFF
"""The TCP state of an entry whose message has none."""

# --- the fields that the decoder locates. Those of the reply tuple are `REPLY` higher than those of the original.

SOURCE: Final = 1
DESTINATION: Final = 2
SOURCE_PORT: Final = 3
DESTINATION_PORT: Final = 4
PROTOCOL: Final = 5
ICMP_TYPE: Final = 6
DIRECTIONAL_ZONE: Final = 7
REPLY: Final = 7
ZONE: Final = 15
STATUS: Final = 16
TIMEOUT: Final = 17
MARK: Final = 18
STATE: Final = 19
COUNTERS: Final = 20
"""The first of four."""
EXTENSIONS: Final = 24
SEQ_ADJ: Final = EXTENSIONS
"""The first of six."""
SYNPROXY: Final = 30
"""The first of three."""
HELPER: Final = 33
LABELS: Final = 34
FIELD_COUNT: Final = 35
