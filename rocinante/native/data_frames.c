/* The `DataFrameCodec` type: the frames of one gRPC stream while it bypasses the HTTP/2 library (`net/bypass.py`).
   `fallback/data_frames.py` is the equivalent in Python. */
#include "glue.h"

#include "bytes.h"

enum { HEADER_BYTES = 9, PREFIX_BYTES = 5, PAYLOAD_BYTES_MAX = 16384, INCREMENT_BYTES = 4, PING_BYTES = 8 };
enum { DATA = 0, HEADERS = 1, PUSH_PROMISE = 5, PING = 6, WINDOW_UPDATE = 8, CONTINUATION = 9 }; /* frame types */
enum { ACK = 1, END_HEADERS = 4 };                                                               /* flags */
enum { CONNECTION, STREAM, WINDOWS };

typedef struct {
    uint32_t stream; /* 0 while the codec is stopped */
    int64_t receive_bytes_max, send_bytes_max, increments_max[WINDOWS];
    int64_t received_bytes, sent_bytes, increments[WINDOWS];
    Py_ssize_t message_credit;
    int may_ping;
} bypass_state;

typedef struct {
    PyObject_HEAD
    bypass_state state;
    int has_received, has_sent;
    /* The position in the incoming bytes. */
    size_t skip_bytes, header_bytes;
    uint8_t header[HEADER_BYTES];
    int is_in_header_block;
} DataFrameCodec;

static int is_at_boundary(const DataFrameCodec *self) {
    return !self->skip_bytes && !self->header_bytes && !self->is_in_header_block;
}

/* Follows the frames of data that is left to the library. */
static void skip_frames(DataFrameCodec *self, const uint8_t *data, size_t size) {
    while (size) {
        size_t step = self->skip_bytes ? self->skip_bytes : HEADER_BYTES - self->header_bytes;
        if (step > size) step = size;
        if (self->skip_bytes) {
            self->skip_bytes -= step;
        } else {
            memcpy(self->header + self->header_bytes, data, step);
            self->header_bytes += step;
        }
        if (self->header_bytes == HEADER_BYTES) {
            uint8_t type = self->header[3];
            if (type == HEADERS || type == PUSH_PROMISE || type == CONTINUATION)
                self->is_in_header_block = !(self->header[4] & END_HEADERS);
            self->skip_bytes = load_be32(self->header) >> 8;
            self->header_bytes = 0;
        }
        data += step;
        size -= step;
    }
}

/* The `accept_` functions add their input to `state`, and return whether it can bypass the library. */

static int accept_messages(bypass_state *state, const uint8_t *payload, size_t size) {
    state->received_bytes += (int64_t)size;
    if (!size || state->received_bytes > state->receive_bytes_max) return 0;
    while (size) {
        if (size < PREFIX_BYTES || payload[0] || load_be32(payload + 1) > size - PREFIX_BYTES) return 0;
        if (state->message_credit <= 0) return 0;
        state->message_credit--;
        size_t step = PREFIX_BYTES + load_be32(payload + 1);
        payload += step;
        size -= step;
    }
    return 1;
}

static int accept_increment(bypass_state *state, int window, uint32_t increment) {
    state->increments[window] += increment;
    return increment && state->increments[window] - state->sent_bytes <= state->increments_max[window];
}

static int accept_frames(bypass_state *state, const uint8_t *frame, size_t size) {
    while (size) {
        if (size < HEADER_BYTES) return 0;
        size_t length = load_be32(frame) >> 8;
        uint32_t stream = load_be32(frame + 5);
        const uint8_t *payload = frame + HEADER_BYTES;
        if (frame[4] || length > size - HEADER_BYTES || length > PAYLOAD_BYTES_MAX) return 0;
        if (frame[3] == DATA && stream == state->stream) {
            if (!accept_messages(state, payload, length)) return 0;
        } else if (frame[3] == WINDOW_UPDATE && length == INCREMENT_BYTES && (!stream || stream == state->stream)) {
            if (!accept_increment(state, stream ? STREAM : CONNECTION, load_be32(payload))) return 0;
        } else if (frame[3] == PING && length == PING_BYTES && !stream && state->may_ping) {
            state->may_ping = 0;
        } else {
            return 0;
        }
        frame = payload + length;
        size -= HEADER_BYTES + length;
    }
    return 1;
}

/* Returns the result of `decode` for accepted frames with `count` messages. */
static PyObject *extract_messages(const uint8_t *frame, const uint8_t *end, Py_ssize_t count) {
    uint8_t ack[HEADER_BYTES + PING_BYTES];
    Py_ssize_t ack_bytes = 0, index = 0;
    PyObject *messages = PyList_New(count);
    while (messages && frame < end) {
        const uint8_t *next = frame + HEADER_BYTES + (load_be32(frame) >> 8);
        if (frame[3] == PING) {
            memcpy(ack, frame, sizeof ack);
            ack[4] = ACK;
            ack_bytes = sizeof ack;
        }
        for (const uint8_t *prefix = frame + HEADER_BYTES; frame[3] == DATA && prefix < next;) {
            size_t length = load_be32(prefix + 1);
            PyObject *message = bytes_or_none(prefix + PREFIX_BYTES, length);
            if (!message || PyList_SetItem(messages, index++, message) < 0) {
                Py_DECREF(messages);
                return NULL;
            }
            prefix += PREFIX_BYTES + length;
        }
        frame = next;
    }
    PyObject *reply = messages ? PyBytes_FromStringAndSize((const char *)ack, ack_bytes) : NULL;
    PyObject *result = reply ? PyTuple_Pack(2, messages, reply) : NULL;
    Py_XDECREF(messages);
    Py_XDECREF(reply);
    return result;
}

static PyObject *decode(PyObject *op, PyObject *object) {
    DataFrameCodec *self = (DataFrameCodec *)op;
    buffer_set bufs;
    bufs.count = 0;
    size_t size;
    const uint8_t *data = acquire_buffer(&bufs, object, 0, &size);
    if (!data) return NULL;
    bypass_state state = self->state;
    if (!state.stream || !is_at_boundary(self) || !accept_frames(&state, data, size)) {
        skip_frames(self, data, size);
        return release_buffers(&bufs, Py_NewRef(Py_None));
    }
    Py_ssize_t count = self->state.message_credit - state.message_credit;
    self->has_sent |= self->state.may_ping && !state.may_ping;
    self->state = state;
    self->has_received = 1;
    return release_buffers(&bufs, extract_messages(data, data + size, count));
}

static PyObject *encode(PyObject *op, PyObject *const *args, Py_ssize_t nargs) {
    DataFrameCodec *self = (DataFrameCodec *)op;
    bypass_state *state = &self->state;
    if (!check_arg_count(nargs, 3)) return NULL;
    unsigned long stream = PyLong_AsUnsignedLong(args[0]);
    Py_ssize_t count = PyErr_Occurred() ? 0 : PyList_Size(args[1]);
    Py_ssize_t message_credit = PyErr_Occurred() ? 0 : PyLong_AsSsize_t(args[2]);
    if (PyErr_Occurred()) return NULL;
    if (!state->stream || stream != state->stream || !count) return Py_NewRef(Py_None);
    Py_ssize_t total = 0;
    for (Py_ssize_t i = 0; i < count; i++) {
        Py_ssize_t length = PyBytes_Size(PyList_GetItem(args[1], i));
        if (length < 0) return NULL;
        if (length > PAYLOAD_BYTES_MAX - PREFIX_BYTES - total) return Py_NewRef(Py_None);
        total += PREFIX_BYTES + length;
    }
    if (state->sent_bytes + total > state->send_bytes_max) return Py_NewRef(Py_None);
    PyObject *frame = PyBytes_FromStringAndSize(NULL, HEADER_BYTES + total);
    if (!frame) return NULL;
    uint8_t *dst = (uint8_t *)PyBytes_AsString(frame);
    store_be32(dst, (uint32_t)total << 8 | DATA);
    dst[4] = 0;
    store_be32(dst + 5, state->stream);
    dst += HEADER_BYTES;
    for (Py_ssize_t i = 0; i < count; i++) {
        PyObject *message = PyList_GetItem(args[1], i);
        size_t length = (size_t)PyBytes_Size(message);
        dst[0] = 0;
        store_be32(dst + 1, (uint32_t)length);
        memcpy(dst + PREFIX_BYTES, PyBytes_AsString(message), length);
        dst += PREFIX_BYTES + length;
    }
    state->sent_bytes += total;
    state->message_credit = message_credit;
    state->may_ping = self->has_sent = 1;
    return frame;
}

static PyObject *start(PyObject *op, PyObject *args) {
    DataFrameCodec *self = (DataFrameCodec *)op;
    int stream, receive_bytes, send_bytes, connection_increment, stream_increment;
    if (!PyArg_ParseTuple(args, "iiiii", &stream, &receive_bytes, &send_bytes, &connection_increment, &stream_increment))
        return NULL;
    if (self->state.stream || stream <= 0 || !is_at_boundary(self)) return Py_NewRef(Py_False);
    self->state = (bypass_state){.stream = (uint32_t)stream,
                                 .receive_bytes_max = receive_bytes,
                                 .send_bytes_max = send_bytes,
                                 .increments_max = {connection_increment, stream_increment}};
    return Py_NewRef(Py_True);
}

static PyObject *stop(PyObject *op, PyObject *unused) {
    (void)unused;
    DataFrameCodec *self = (DataFrameCodec *)op;
    bypass_state state = self->state;
    self->state = (bypass_state){0};
    return Py_BuildValue("(LLLL)", (long long)state.received_bytes, (long long)state.sent_bytes,
                         (long long)state.increments[CONNECTION], (long long)state.increments[STREAM]);
}

static PyObject *take_activity(PyObject *op, PyObject *unused) {
    (void)unused;
    DataFrameCodec *self = (DataFrameCodec *)op;
    PyObject *activity = PyTuple_Pack(2, self->has_received ? Py_True : Py_False, self->has_sent ? Py_True : Py_False);
    self->has_received = self->has_sent = 0;
    self->state.may_ping = 1;
    return activity;
}

static PyObject *new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    static char *keywords[] = {"", NULL};
    unsigned char preface_bytes;
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "b", keywords, &preface_bytes)) return NULL;
    DataFrameCodec *self = alloc_object(type);
    if (self) self->skip_bytes = preface_bytes;
    return (PyObject *)self;
}

static PyMethodDef methods[] = {
    {"start", start, METH_VARARGS, NULL},
    {"stop", stop, METH_NOARGS, NULL},
    {"decode", decode, METH_O, NULL},
    {"encode", (PyCFunction)(void (*)(void))encode, METH_FASTCALL, NULL},
    {"take_activity", take_activity, METH_NOARGS, NULL},
    {NULL, NULL, 0, NULL}};

static PyType_Slot slots[] = {{Py_tp_new, new}, {Py_tp_dealloc, free_object}, {Py_tp_methods, methods}, {0, NULL}};

PyType_Spec data_frame_codec_spec = {"rocinante.native._compiled.DataFrameCodec", sizeof(DataFrameCodec), 0,
                                     Py_TPFLAGS_DEFAULT, slots};
