/* Converts single protobuf messages, for the requests of `flow_requests.c`. Both functions return 0 unless the protobuf
   library and `formats/flow_messages.py` would accept the message. */
#ifndef ROCINANTE_FLOW_OBJECTS_H
#define ROCINANTE_FLOW_OBJECTS_H

#include "flow_record.h"

enum { BATCH_V4 = 1, BATCH_V6 = 2, BATCH_VARIABLE = 3 }; /* BatchKind */
enum { BATCH_KIND_OFFSET = 5, BATCH_COUNT_OFFSET = 8 };

/* Converts a FlowRecord to a record of a fixed-kind batch, and returns that kind. `record` must have capacity for an
   IPv6 record. Returns 0 for a record that needs the variable kind. */
int convert_flow_object(const uint8_t *message, size_t size, uint8_t *record);

/* Converts a Tuple to a key, and returns its length. `key` must have capacity for an IPv6 key. */
size_t convert_flow_tuple(const uint8_t *message, size_t size, uint8_t *key);

#endif
