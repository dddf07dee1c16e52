/* The loops that a node runs for every command of a log entry: framing, unframing (`state/command.py`) and caching the
   outcome in its client session (`state/sessions.py`). */
#include "glue.h"

#include "bytes.h"
#include "log_commands.h"

enum { LENGTH_BYTES = 4, COMMAND_HEADER_BYTES = 25, FRAME_OVERHEAD_BYTES = LENGTH_BYTES + COMMAND_HEADER_BYTES };

static int check_tuple_subclass(PyObject *type) {
    if (PyType_Check(type) && PyType_IsSubtype((PyTypeObject *)type, &PyTuple_Type)) return 1;
    PyErr_SetString(PyExc_TypeError, "expected a tuple subclass");
    return 0;
}

/* Appends an instance of a tuple subclass to a list. Steals the reference to `fields`, which may be NULL. */
static int append_named_tuple(PyObject *list, PyObject *type, PyObject *fields) {
    PyObject *args = fields ? PyTuple_Pack(1, fields) : NULL;
    newfunc tuple_new = (newfunc)PyType_GetSlot(&PyTuple_Type, Py_tp_new);
    Py_XDECREF(fields);
    PyObject *instance = args ? tuple_new((PyTypeObject *)type, args, NULL) : NULL;
    Py_XDECREF(args);
    return append_new(list, instance);
}

/* --- frames */

static PyObject *frame_command(PyObject *command) {
    uint64_t numbers[COMMAND_BODY];
    char *body;
    Py_ssize_t size;
    if (!check_tuple(command, COMMAND_ITEMS) || !read_integers(command, 0, COMMAND_BODY, numbers)) return NULL;
    if (PyBytes_AsStringAndSize(PyTuple_GetItem(command, COMMAND_BODY), &body, &size) < 0) return NULL;
    if (numbers[COMMAND_KIND] > UINT8_MAX || (size_t)size > UINT32_MAX - COMMAND_HEADER_BYTES)
        return PyErr_Format(PyExc_ValueError, "the kind or the size of a command is out of range");
    PyObject *frame = PyBytes_FromStringAndSize(NULL, FRAME_OVERHEAD_BYTES + size);
    if (!frame) return NULL;
    uint8_t *p = (uint8_t *)PyBytes_AsString(frame);
    store_be32(p, (uint32_t)(COMMAND_HEADER_BYTES + size));
    p[LENGTH_BYTES] = (uint8_t)numbers[COMMAND_KIND];
    for (int i = 0; i < 3; i++) store_be64(p + LENGTH_BYTES + 1 + 8 * i, numbers[COMMAND_SESSION + i]);
    memcpy(p + FRAME_OVERHEAD_BYTES, body, (size_t)size);
    return frame;
}

static PyObject *frame_commands(PyObject *Py_UNUSED(module), PyObject *sequence) {
    PyObject *commands = PySequence_Tuple(sequence);
    PyObject *frames = commands ? PyList_New(0) : NULL;
    for (Py_ssize_t i = 0; frames && i < PyTuple_Size(commands); i++)
        if (!append_new(frames, frame_command(PyTuple_GetItem(commands, i)))) clear_object(&frames);
    Py_XDECREF(commands);
    return frames;
}

static PyObject *unframe_commands(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *entry, *type;
    Py_ssize_t offset;
    if (!PyArg_ParseTuple(args, "SnO", &entry, &offset, &type) || !check_tuple_subclass(type)) return NULL;
    const uint8_t *data = (const uint8_t *)PyBytes_AsString(entry);
    Py_ssize_t end = PyBytes_Size(entry);
    PyObject *view = PyMemoryView_FromObject(entry);
    PyObject *commands = view ? PyList_New(0) : NULL;
    while (commands && offset >= 0 && end - offset >= FRAME_OVERHEAD_BYTES) {
        const uint8_t *header = data + offset + LENGTH_BYTES;
        size_t length = load_be32(data + offset);
        if (length < COMMAND_HEADER_BYTES || length > (size_t)(end - offset - LENGTH_BYTES)) break;
        Py_ssize_t body_end = offset + LENGTH_BYTES + (Py_ssize_t)length;
        unsigned long long session = load_be64(header + 1), seq = load_be64(header + 9), ack = load_be64(header + 17);
        PyObject *body = PySequence_GetSlice(view, offset + FRAME_OVERHEAD_BYTES, body_end);
        PyObject *fields = body ? Py_BuildValue("(iKKKN)", header[0], session, seq, ack, body) : NULL;
        if (!append_named_tuple(commands, type, fields)) clear_object(&commands);
        offset = body_end;
    }
    Py_XDECREF(view);
    if (!commands || offset == end) return commands;
    Py_DECREF(commands);
    return Py_NewRef(Py_None);
}

/* --- sessions. The functions that return an int return 0 to stop, with or without an exception. */

typedef struct {
    PyObject *sessions, *stored, *now_ms, *move_to_end;
    PyObject *floor_name, *seqs_name, *used_name;
    Py_ssize_t window_max, overhead_bytes, added_bytes;
} session_table;

static int read_list_integer(PyObject *list, Py_ssize_t position, uint64_t *value) {
    PyObject *item = PyList_GetItem(list, position);
    return item && read_integer(item, value);
}

static int discard_outcomes_below(session_table *table, PyObject *session, PyObject *seqs, uint64_t floor) {
    Py_ssize_t count = 0;
    for (uint64_t seq; count < PyList_Size(seqs); count++) {
        if (!read_list_integer(seqs, count, &seq)) return 0;
        if (seq >= floor) break;
        PyObject *key = PyTuple_Pack(2, session, PyList_GetItem(seqs, count));
        PyObject *outcome = key ? PyObject_GetItem(table->stored, key) : NULL;
        Py_ssize_t size = outcome ? PyBytes_Size(outcome) : -1;
        int is_deleted = size >= 0 && PyDict_DelItem(table->stored, key) == 0;
        Py_XDECREF(outcome);
        Py_XDECREF(key);
        if (!is_deleted) return 0;
        table->added_bytes -= size + table->overhead_bytes;
    }
    return PyList_SetSlice(seqs, 0, count, NULL) == 0;
}

static int store_outcome(session_table *table, PyObject *command, PyObject *seqs, PyObject *outcome) {
    PyObject *seq = PyTuple_GetItem(command, COMMAND_SEQ);
    Py_ssize_t size = PyBytes_Size(outcome);
    PyObject *key = size >= 0 ? PyTuple_Pack(2, PyTuple_GetItem(command, COMMAND_SESSION), seq) : NULL;
    int is_stored = key && PyDict_SetItem(table->stored, key, outcome) == 0 && PyList_Append(seqs, seq) == 0;
    Py_XDECREF(key);
    table->added_bytes += size + table->overhead_bytes;
    return is_stored;
}

static int cache_in_entry(session_table *table, PyObject *entry, PyObject *seqs, PyObject *command, PyObject *outcome) {
    uint64_t seq, ack, floor, latest = 0;
    PyObject *session = PyTuple_GetItem(command, COMMAND_SESSION), *ack_object = PyTuple_GetItem(command, COMMAND_ACK);
    PyObject *floor_object = PyObject_GetAttr(entry, table->floor_name);
    int has_floor = floor_object && read_integer(floor_object, &floor);
    Py_XDECREF(floor_object);
    if (!has_floor || !read_integers(command, COMMAND_SEQ, 1, &seq) || !read_integer(ack_object, &ack)) return 0;
    Py_ssize_t count = PyList_Size(seqs);
    if (count < 0 || (count && !read_list_integer(seqs, count - 1, &latest))) return 0;
    if (seq < floor || seq < ack || seq <= latest || count >= table->window_max) return 0;
    if (PyObject_SetAttr(entry, table->used_name, table->now_ms) < 0) return 0;
    if (!discard_result(PyObject_CallFunctionObjArgs(table->move_to_end, session, NULL))) return 0;
    if (ack > floor && PyObject_SetAttr(entry, table->floor_name, ack_object) < 0) return 0;
    if (ack > floor && !discard_outcomes_below(table, session, seqs, ack)) return 0;
    return store_outcome(table, command, seqs, outcome);
}

static int cache_outcome(session_table *table, PyObject *command, PyObject *outcome) {
    uint64_t session;
    if (!check_tuple(command, COMMAND_ITEMS) || !read_integers(command, COMMAND_SESSION, 1, &session)) return 0;
    if (!session) return 1;
    PyObject *entry = Py_XNewRef(PyDict_GetItemWithError(table->sessions, PyTuple_GetItem(command, COMMAND_SESSION)));
    PyObject *seqs = entry ? PyObject_GetAttr(entry, table->seqs_name) : NULL;
    int is_cached = seqs && cache_in_entry(table, entry, seqs, command, outcome);
    Py_XDECREF(seqs);
    Py_XDECREF(entry);
    return is_cached;
}

static PyObject *cache_new_outcomes(PyObject *Py_UNUSED(module), PyObject *args) {
    PyObject *commands, *outcomes, *cached, *type;
    session_table table = {0};
    if (!PyArg_ParseTuple(args, "OOO!O!O!OnnO", &commands, &outcomes, &PyList_Type, &cached, &PyDict_Type,
                          &table.sessions, &PyDict_Type, &table.stored, &table.now_ms, &table.window_max,
                          &table.overhead_bytes, &type) ||
        !check_tuple_subclass(type))
        return NULL;
    Py_ssize_t count = PySequence_Size(commands);
    int continues = count >= 0 && (table.move_to_end = PyObject_GetAttrString(table.sessions, "move_to_end")) &&
                    (table.floor_name = PyUnicode_InternFromString("floor")) &&
                    (table.seqs_name = PyUnicode_InternFromString("seqs")) &&
                    (table.used_name = PyUnicode_InternFromString("used_ms"));
    for (Py_ssize_t i = PyList_Size(cached); continues && i < count; i++) {
        PyObject *command = PySequence_GetItem(commands, i);
        PyObject *outcome = command ? PySequence_GetItem(outcomes, i) : NULL;
        continues = outcome && cache_outcome(&table, command, outcome) &&
                    append_named_tuple(cached, type,
                                       PyTuple_Pack(3, PyTuple_GetItem(command, COMMAND_SESSION),
                                                    PyTuple_GetItem(command, COMMAND_SEQ), outcome));
        Py_XDECREF(outcome);
        Py_XDECREF(command);
    }
    Py_XDECREF(table.move_to_end);
    Py_XDECREF(table.floor_name);
    Py_XDECREF(table.seqs_name);
    Py_XDECREF(table.used_name);
    return PyErr_Occurred() ? NULL : PyLong_FromSsize_t(table.added_bytes);
}

PyMethodDef log_command_methods[] = {
    {"frame_commands", frame_commands, METH_O, NULL},
    {"unframe_commands", unframe_commands, METH_VARARGS, NULL},
    {"cache_new_outcomes", cache_new_outcomes, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
