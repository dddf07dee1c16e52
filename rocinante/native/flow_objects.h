/* Converts single protobuf messages, for the requests and responses of rounds. A request is converted only if the
   protobuf library and `formats/flow_messages.py` would accept it. Each function returns 0 to give up. */
#ifndef ROCINANTE_FLOW_OBJECTS_H
#define ROCINANTE_FLOW_OBJECTS_H

#include "byte_buffer.h"
#include "flow_record.h"

enum { BATCH_V4 = 1, BATCH_V6 = 2, BATCH_VARIABLE = 3 }; /* BatchKind */
enum { BATCH_KIND_OFFSET = 5, BATCH_COUNT_OFFSET = 8 };

/* Converts a FlowRecord to a record of a fixed-kind batch, and returns that kind. `record` must have capacity for an
   IPv6 record. Returns 0 for a record that needs the variable kind. */
int convert_flow_object(const uint8_t *message, size_t size, uint8_t *record);

/* Converts a Tuple to a key, and returns its length. `key` must have capacity for an IPv6 key. */
size_t convert_flow_tuple(const uint8_t *message, size_t size, uint8_t *key);

/* Appends an UpdateFlowsResponse to `output`, with `results` in place of `applied` and `packed`. */
int expand_update_response(const uint8_t *message, size_t size, byte_buffer *output);

#endif
