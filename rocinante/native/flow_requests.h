/* What `flow_requests.c` shares with `flow_rounds.c`. */
#ifndef ROCINANTE_FLOW_REQUESTS_H
#define ROCINANTE_FLOW_REQUESTS_H

#include "glue.h"

enum { DELETE_V4, DELETE_V6, UPDATE_V4, UPDATE_V6, LANES };
/* The items of a result of `parse_flow_request`. */
enum {
    PARSED_LANE,
    PARSED_SESSION,
    PARSED_SEQ,
    PARSED_ACK,
    PARSED_TIMEOUT,
    PARSED_FLOWS,
    PARSED_OPTIONS,
    PARSED_HAS_OBJECTS,
    PARSED_ITEMS,
};

/* Returns a WriteFlowsResponse with `response` in this field, followed by the bytes object `suffix`. Returns NULL with
   an exception set on failure. */
PyObject *wrap_response(uint64_t seq, int field, const uint8_t *response, size_t size, PyObject *suffix);

#endif
