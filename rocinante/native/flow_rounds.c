/* The loops over the requests of a round (`server/api/grpc/flow_writes/rounds.py`). `fallback/flow_rounds.py` has the
   same logic in a more readable form. */
#include "glue.h"

#include <math.h>

#include "flow_objects.h"
#include "flow_requests.h"
#include "log_commands.h"
#include "packed.h"
#include "protobuf.h"

enum { QUEUED_PARSED, QUEUED_MESSAGE, QUEUED_ARRIVAL, QUEUED_ITEMS };
enum { TEMPLATE_KIND, TEMPLATE_PREFIX, TEMPLATE_UPDATED, TEMPLATE_ENCODE, TEMPLATE_IS_LOCAL, TEMPLATE_ITEMS };
enum { MEMBER_SOURCE, MEMBER_REQUEST, MEMBER_COMMAND, MEMBER_ITEMS };
enum { RESPONSE_UPDATE = 2, RESPONSE_DELETE = 3 }; /* WriteFlowsResponse */
enum { RESPONSE_DELETED = 2 };                     /* DeleteFlowsResponse */

/* --- taking requests. The functions that return an int return 0 to stop, with or without an exception. */

typedef struct {
    PyObject *passes, *templates, *get_guard;
    PyObject *queue_name, *popleft_name;
    Py_ssize_t bytes_max, source_bytes_max, overhead_bytes;
    double default_timeout_s, deadline_s_min;
    Py_ssize_t size_bytes;
    double first_arrival_s, deadline_s;
} flow_round;

/* The progress with one source. */
typedef struct {
    PyObject *source, *queue, *guard;
    Py_ssize_t position, size_bytes;
} source_cursor;

static PyObject *encode_body(PyObject *template, PyObject *flows, int is_update) {
    PyObject *encode = PyTuple_GetItem(template, TEMPLATE_ENCODE);
    if (encode != Py_None) return PyObject_CallFunctionObjArgs(encode, flows, NULL);
    char *prefix, *content;
    Py_ssize_t prefix_bytes, size;
    uint64_t updated_ms;
    if (PyBytes_AsStringAndSize(PyTuple_GetItem(template, TEMPLATE_PREFIX), &prefix, &prefix_bytes) < 0 ||
        PyBytes_AsStringAndSize(flows, &content, &size) < 0 ||
        !read_integers(template, TEMPLATE_UPDATED, 1, &updated_ms))
        return NULL;
    uint32_t count = 0;
    const record_layout *layout = is_update ? fixed_parse((const uint8_t *)content, (size_t)size, &count) : NULL;
    if (is_update && !layout) return PyErr_Format(PyExc_ValueError, "the batch is malformed");
    PyObject *body = PyBytes_FromStringAndSize(NULL, prefix_bytes + size);
    if (!body) return NULL;
    uint8_t *start = (uint8_t *)PyBytes_AsString(body), *batch = start + prefix_bytes;
    memcpy(start, prefix, (size_t)prefix_bytes);
    memcpy(batch, content, (size_t)size);
    for (size_t i = 0; i < count; i++) {
        uint8_t *value = batch + HEADER_BYTES + i * (layout->key_bytes + layout->value_bytes) + layout->key_bytes;
        if (!get_updated_ms(value)) store_be64(value + UPDATED_OFFSET, updated_ms);
    }
    return body;
}

static int is_admitted(PyObject *guard, PyObject *request, PyObject *template) {
    if (guard == Py_None) return 1;
    PyObject *verdict = PyObject_CallFunctionObjArgs(guard, request, template, NULL);
    Py_XDECREF(verdict);
    return verdict == Py_True;
}

static int add_member(flow_round *round, source_cursor *cursor, PyObject *request, PyObject *template, int lane) {
    PyObject *parsed = PyTuple_GetItem(request, QUEUED_PARSED), *flows = PyTuple_GetItem(parsed, PARSED_FLOWS);
    Py_ssize_t flows_bytes = PyBytes_Size(flows);
    Py_ssize_t message_bytes = flows_bytes >= 0 ? PyBytes_Size(PyTuple_GetItem(request, QUEUED_MESSAGE)) : -1;
    PyObject *body = message_bytes >= 0 ? encode_body(template, flows, lane >= UPDATE_V4) : NULL;
    if (!body) return 0;
    PyObject *command =
        PyTuple_Pack(COMMAND_ITEMS, PyTuple_GetItem(template, TEMPLATE_KIND), PyTuple_GetItem(parsed, PARSED_SESSION),
                     PyTuple_GetItem(parsed, PARSED_SEQ), PyTuple_GetItem(parsed, PARSED_ACK), body);
    Py_DECREF(body);
    PyObject *member = command ? PyTuple_Pack(MEMBER_ITEMS, cursor->source, request, command) : NULL;
    Py_XDECREF(command);
    cursor->position += (lane + LANES - cursor->position % LANES) % LANES;
    cursor->size_bytes += (flows_bytes > message_bytes ? flows_bytes : message_bytes) + round->overhead_bytes;
    return member && append_new(PyTuple_GetItem(round->passes, cursor->position), member) &&
           discard_result(PyObject_CallMethodObjArgs(cursor->queue, round->popleft_name, NULL));
}

static int take_request(flow_round *round, source_cursor *cursor, PyObject *request) {
    if (!check_tuple(request, QUEUED_ITEMS)) return 0;
    PyObject *parsed = PyTuple_GetItem(request, QUEUED_PARSED);
    uint64_t lane, timeout_ms;
    if (parsed == Py_None || !check_tuple(parsed, PARSED_ITEMS) || !read_integers(parsed, PARSED_LANE, 1, &lane) ||
        !read_integers(parsed, PARSED_TIMEOUT, 1, &timeout_ms))
        return 0;
    double arrival_s = PyFloat_AsDouble(PyTuple_GetItem(request, QUEUED_ARRIVAL));
    double deadline_s = arrival_s + (timeout_ms ? (double)timeout_ms / 1000 : round->default_timeout_s);
    if (PyErr_Occurred() || deadline_s < round->deadline_s_min) return 0;
    PyObject *key = PyTuple_Pack(2, PyTuple_GetItem(parsed, PARSED_LANE), PyTuple_GetItem(parsed, PARSED_OPTIONS));
    PyObject *template = key ? PyObject_GetItem(round->templates, key) : NULL;
    Py_XDECREF(key);
    int is_taken = template && template != Py_None && check_tuple(template, TEMPLATE_ITEMS) &&
                   is_admitted(cursor->guard, request, template) &&
                   add_member(round, cursor, request, template, (int)(lane % LANES));
    Py_XDECREF(template);
    if (is_taken && deadline_s < round->deadline_s) round->deadline_s = deadline_s;
    if (is_taken && arrival_s < round->first_arrival_s) round->first_arrival_s = arrival_s;
    return is_taken;
}

/* Moves the leading requests of a source into the round. Returns whether there were any. */
static int take_from_source(flow_round *round, PyObject *source) {
    source_cursor cursor = {source, PyObject_GetAttr(source, round->queue_name), NULL, 0, 0};
    if (cursor.queue)
        cursor.guard = round->get_guard == Py_None ? Py_NewRef(Py_None)
                                                   : PyObject_CallFunctionObjArgs(round->get_guard, source, NULL);
    int continues = cursor.guard != NULL;
    while (continues && cursor.size_bytes < round->source_bytes_max &&
           cursor.position + LANES <= PyTuple_Size(round->passes) && PyObject_Size(cursor.queue) > 0) {
        PyObject *request = PySequence_GetItem(cursor.queue, 0);
        continues = request && take_request(round, &cursor, request);
        Py_XDECREF(request);
    }
    Py_XDECREF(cursor.guard);
    Py_XDECREF(cursor.queue);
    round->size_bytes += cursor.size_bytes;
    return cursor.size_bytes > 0;
}

static PyObject *take_flow_requests(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *ready;
    flow_round round = {.first_arrival_s = HUGE_VAL, .deadline_s = HUGE_VAL};
    if (!PyArg_ParseTuple(args, "OO!OO(nnn)dd", &ready, &PyTuple_Type, &round.passes, &round.templates,
                          &round.get_guard, &round.bytes_max, &round.source_bytes_max, &round.overhead_bytes,
                          &round.default_timeout_s, &round.deadline_s_min))
        return NULL;
    PyObject *taken = NULL, *skipped = NULL;
    int continues = (taken = PyList_New(0)) && (skipped = PyList_New(0)) &&
                    (round.queue_name = PyUnicode_InternFromString("queue")) &&
                    (round.popleft_name = PyUnicode_InternFromString("popleft"));
    while (continues && round.size_bytes < round.bytes_max && PyObject_Size(ready) > 0) {
        PyObject *source = PyObject_CallMethodObjArgs(ready, round.popleft_name, NULL);
        PyObject *list = source && take_from_source(&round, source) ? taken : skipped;
        continues = !PyErr_Occurred() && PyList_Append(list, source) == 0;
        Py_XDECREF(source);
    }
    PyObject *result =
        PyErr_Occurred() ? NULL : Py_BuildValue("(OOdd)", taken, skipped, round.first_arrival_s, round.deadline_s);
    Py_XDECREF(round.queue_name);
    Py_XDECREF(round.popleft_name);
    Py_XDECREF(taken);
    Py_XDECREF(skipped);
    return result;
}

/* --- responses */

typedef struct {
    PyObject *update_fields, *deletion_fields, *leader_field;
    byte_buffer response, expanded;
} response_encoder;

static int append_bytes(byte_buffer *buffer, const void *data, size_t size) {
    uint8_t *dst = size ? byte_buffer_extend(buffer, size) : NULL;
    if (dst) memcpy(dst, data, size);
    return dst || !size;
}

/* Returns a WriteFlowsResponse. Returns NULL if the outcome is unusual, or with an exception set. */
static PyObject *encode_response(response_encoder *encoder, PyObject *parsed, PyObject *outcome_object) {
    uint64_t lane, seq;
    if (!check_tuple(parsed, PARSED_ITEMS) || !read_integers(parsed, PARSED_LANE, 1, &lane) ||
        !read_integers(parsed, PARSED_SEQ, 1, &seq) || !PyBytes_Check(outcome_object))
        return NULL;
    const uint8_t *outcome = (const uint8_t *)PyBytes_AsString(outcome_object);
    size_t size = (size_t)PyBytes_Size(outcome_object);
    int is_update = lane >= UPDATE_V4;
    byte_buffer *response = &encoder->response;
    response->used = encoder->expanded.used = 0;
    if (is_update) {
        if (!size || outcome[0] != UPDATE_OUTCOME || !append_bytes(response, outcome + 1, size - 1)) return NULL;
    } else {
        uint8_t field[11];
        if (size != COUNT_OUTCOME_BYTES || outcome[0] != COUNT_OUTCOME) return NULL;
        uint8_t *end = put_varint_field(field, RESPONSE_DELETED, load_be64(outcome + 1));
        if (!append_bytes(response, field, (size_t)(end - field))) return NULL;
    }
    PyObject *fields = is_update ? encoder->update_fields : encoder->deletion_fields;
    if (!append_bytes(response, PyBytes_AsString(fields), (size_t)PyBytes_Size(fields)) || !response->used) return NULL;
    if (is_update && PyTuple_GetItem(parsed, PARSED_HAS_OBJECTS) == Py_True) {
        if (!expand_update_response(response->data, response->used, &encoder->expanded)) return NULL;
        response = &encoder->expanded;
    }
    if (!response->used) return NULL;
    return wrap_response(seq, is_update ? RESPONSE_UPDATE : RESPONSE_DELETE, response->data, response->used,
                         encoder->leader_field);
}

static int respond(response_encoder *encoder, PyObject *responses_name, PyObject *member, PyObject *outcome) {
    if (!check_tuple(member, MEMBER_ITEMS)) return 0;
    PyObject *request = PyTuple_GetItem(member, MEMBER_REQUEST);
    if (!check_tuple(request, QUEUED_ITEMS)) return 0;
    PyObject *responses = PyObject_GetAttr(PyTuple_GetItem(member, MEMBER_SOURCE), responses_name);
    int is_added = responses && responses != Py_None &&
                   append_new(responses, encode_response(encoder, PyTuple_GetItem(request, QUEUED_PARSED), outcome));
    Py_XDECREF(responses);
    return is_added;
}

static PyObject *append_flow_responses(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *members, *outcomes;
    Py_ssize_t position;
    response_encoder encoder = {0};
    if (!PyArg_ParseTuple(args, "O!O!nSSS", &PyList_Type, &members, &PyList_Type, &outcomes, &position,
                          &encoder.update_fields, &encoder.deletion_fields, &encoder.leader_field))
        return NULL;
    PyObject *responses_name = PyUnicode_InternFromString("responses");
    for (int continues = responses_name != NULL; continues && position < PyList_Size(members); position += continues) {
        PyObject *member = Py_XNewRef(PyList_GetItem(members, position));
        PyObject *outcome = member ? Py_XNewRef(PyList_GetItem(outcomes, position)) : NULL;
        continues = outcome && respond(&encoder, responses_name, member, outcome);
        Py_XDECREF(outcome);
        Py_XDECREF(member);
    }
    Py_XDECREF(responses_name);
    free(encoder.response.data);
    free(encoder.expanded.data);
    return PyErr_Occurred() ? NULL : PyLong_FromSsize_t(position);
}

PyMethodDef flow_round_methods[] = {
    {"take_flow_requests", take_flow_requests, METH_VARARGS, NULL},
    {"append_flow_responses", append_flow_responses, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
