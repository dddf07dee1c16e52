/* Python's side of packed.h and rows.h. */
#include "glue.h"

#include "packed.h"
#include "rows.h"

/* Reads the columns of a packed batch. Returns 0 with an exception if this is none. */
static int read_packed(buffers *held, PyObject *given, packed_batch *batch) {
    size_t bytes;
    const uint8_t *at = hold(held, given, 0, &bytes);
    if (!at) return 0;
    if (packed_read(batch, at, bytes)) return 1;
    PyErr_SetString(PyExc_ValueError, "this is no packed batch");
    return 0;
}

static PyObject *is_canonical_packed(PyObject *module, PyObject *given) {
    (void)module;
    buffers held = {.count = 0};
    packed_batch batch;
    size_t bytes;
    const uint8_t *at = hold(&held, given, 0, &bytes);
    if (!at) return NULL;
    int right = packed_read(&batch, at, bytes);
    if (right) {
        OTHERS_MAY_RUN(batch.count);
        right = packed_is_tight(&batch);
        OTHERS_WAIT;
    }
    return let_go(&held, PyBool_FromLong(right));
}

static PyObject *has_invalid_records(PyObject *module, PyObject *given) {
    (void)module;
    buffers held = {.count = 0};
    packed_batch batch;
    if (!read_packed(&held, given, &batch)) return let_go(&held, NULL);
    OTHERS_MAY_RUN(batch.count);
    int sound = packed_is_sound(&batch);
    OTHERS_WAIT;
    return let_go(&held, PyBool_FromLong(!sound));
}

/* Writes records, or a part of each, one after the other. */
static void write_part(const packed_batch *batch, unsigned first, unsigned stop, uint8_t *to) {
    packed_part part;
    packed_begin(&part, batch, first, stop, 0);
    for (uint32_t at = 0, count; at < batch->count; at += count) {
        count = packed_next(&part, at);
        memcpy(to, part.records, (size_t)count * part.bytes);
        to += (size_t)count * part.bytes;
    }
}

static PyObject *unpack_part(PyObject *const *given, Py_ssize_t count, int of_values) {
    if (!takes(count, 2)) return NULL;
    buffers held = {.count = 0};
    packed_batch batch;
    size_t room;
    if (!read_packed(&held, given[0], &batch)) return let_go(&held, NULL);
    uint8_t *to = hold(&held, given[1], 1, &room);
    if (!to) return let_go(&held, NULL);
    const layout *of = batch.layout;
    if (room != (uint64_t)batch.count * (of_values ? of->value_bytes : of->key_bytes)) {
        PyErr_SetString(PyExc_ValueError, "what is written to has another length than the batch");
        return let_go(&held, NULL);
    }
    OTHERS_MAY_RUN(batch.count);
    write_part(&batch, of_values ? of->key_columns : 0, of_values ? of->columns : of->key_columns, to);
    OTHERS_WAIT;
    return let_go(&held, Py_NewRef(Py_None));
}

static PyObject *unpack_keys(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    (void)module;
    return unpack_part(given, count, 0);
}

static PyObject *unpack_values(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    (void)module;
    return unpack_part(given, count, 1);
}

static PyObject *unpack(PyObject *module, PyObject *given) {
    (void)module;
    buffers held = {.count = 0};
    packed_batch batch;
    if (!read_packed(&held, given, &batch)) return let_go(&held, NULL);
    const layout *of = batch.layout;
    size_t record = (size_t)of->key_bytes + of->value_bytes;
    PyObject *made = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(HEADER_BYTES + batch.count * record));
    if (!made) return let_go(&held, NULL);
    uint8_t *to = (uint8_t *)PyBytes_AsString(made);
    memcpy(to, held.views[0].buf, HEADER_BYTES);
    to[5] = of->kind;
    OTHERS_MAY_RUN(batch.count);
    write_part(&batch, 0, of->columns, to + HEADER_BYTES);
    OTHERS_WAIT;
    return let_go(&held, made);
}

/* Holds a batch of a fixed kind. Returns NULL, with an exception only if the object has no bytes, where it is none. */
static const layout *hold_fixed(
    buffers *held, PyObject *given, const uint8_t **records, uint32_t *count, size_t *bytes) {
    const uint8_t *at = hold(held, given, 0, bytes);
    if (!at) return NULL;
    *records = at + HEADER_BYTES;
    return fixed_read(at, *bytes, count);
}

static PyObject *refuse_fixed(void) {
    if (!PyErr_Occurred()) PyErr_SetString(PyExc_ValueError, "this is no batch of a fixed kind");
    return NULL;
}

static PyObject *pack(PyObject *module, PyObject *given) {
    (void)module;
    buffers held = {.count = 0};
    size_t bytes;
    uint32_t count;
    const uint8_t *records;
    const layout *of = hold_fixed(&held, given, &records, &count, &bytes);
    if (!of) return let_go(&held, refuse_fixed());
    packed_batch plan;
    size_t size;
    {
        OTHERS_MAY_RUN(count);
        size = packed_plan(&plan, of, records, count);
        OTHERS_WAIT;
    }
    if (size >= bytes || size * RATIO_MAX < bytes) return let_go(&held, Py_NewRef(Py_None));
    PyObject *made = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    if (!made) return let_go(&held, NULL);
    uint8_t *to = (uint8_t *)PyBytes_AsString(made);
    OTHERS_MAY_RUN(count);
    packed_write(&plan, records, to);
    OTHERS_WAIT;
    return let_go(&held, made);
}

static PyObject *find_invalid_record(PyObject *module, PyObject *given) {
    (void)module;
    buffers held = {.count = 0};
    size_t bytes;
    uint32_t count, found;
    const uint8_t *records;
    const layout *of = hold_fixed(&held, given, &records, &count, &bytes);
    if (!of) return let_go(&held, refuse_fixed());
    OTHERS_MAY_RUN(count);
    found = fixed_suspect(of, records, count);
    OTHERS_WAIT;
    return let_go(&held, PyLong_FromLong(found < count ? (long)found : -1));
}

static PyObject *is_complete(PyObject *module, PyObject *given) {
    (void)module;
    buffers held = {.count = 0};
    size_t bytes;
    uint32_t count;
    const uint8_t *records;
    const layout *of = hold_fixed(&held, given, &records, &count, &bytes);
    if (PyErr_Occurred()) return let_go(&held, NULL);
    int is = of && count && (of->key_bytes == 16 || !fixed_may_be_mapped(records));
    if (is) {
        OTHERS_MAY_RUN(count);
        is = fixed_suspect(of, records, count) == count && fixed_have_times(of, records, count);
        OTHERS_WAIT;
    }
    return let_go(&held, PyBool_FromLong(is));
}

/* --- into rows */

/* Reads the rows of a call, and the table's arrays. `given` has rows, values, slots, earliest, states, changed, change.
   Returns 0 with an exception. */
static int read_table(
    buffers *held, PyObject *const *given, row_table *table, const uint8_t **rows, size_t *count) {
    size_t bytes, slots, earliest, states, changed = 0;
    if (!(*rows = hold(held, given[0], 0, &bytes)) || !(table->slots = hold(held, given[2], 1, &slots)) ||
        !(table->earliest = hold(held, given[3], 1, &earliest)) || !(table->states = hold(held, given[4], 1, &states)))
        return 0;
    table->changed = NULL;
    if (given[6] != Py_None) {
        unsigned long change = PyLong_AsUnsignedLong(given[6]);
        if (PyErr_Occurred() || !(table->changed = hold(held, given[5], 1, &changed))) return 0;
        table->change = (uint32_t)change;
    }
    *count = bytes / 8;
    table->capacity = states;
    table->slot_bytes = states ? slots / states : 0;
    size_t blocks = (states + BLOCK_ROWS - 1) / BLOCK_ROWS;
    if (bytes % 8 || table->slot_bytes < 8 || earliest != blocks * 8 || slots != states * table->slot_bytes ||
        (table->changed && changed != states * 4)) {
        PyErr_SetString(PyExc_ValueError, "these arrays are not those of one table");
        return 0;
    }
    if (rows_are_inside(table, *rows, *count)) return 1;
    PyErr_SetString(PyExc_IndexError, "the table has no such row");
    return 0;
}

/* Makes room for the rows that end sooner, if the call asks for them. Returns 0 with an exception. */
static int make_sooner(const row_table *table, size_t records, uint8_t **sooner) {
    *sooner = table->changed ? PyMem_Malloc(8 * records + 1) : NULL;
    if (!table->changed || *sooner) return 1;
    PyErr_NoMemory();
    return 0;
}

static PyObject *take_sooner(uint8_t *sooner, size_t count) {
    PyObject *made = PyBytes_FromStringAndSize((const char *)sooner, sooner ? (Py_ssize_t)(8 * count) : 0);
    PyMem_Free(sooner);
    return made;
}

static size_t packed_sooner(const row_table *table, const packed_batch *batch, const uint8_t *rows, uint8_t *sooner) {
    packed_part deadlines;
    size_t found = 0;
    unsigned column = batch->layout->key_columns;
    packed_begin(&deadlines, batch, column, column + 1, 0);
    for (uint32_t at = 0, some; at < batch->count; at += some) {
        some = packed_next(&deadlines, at);
        found += rows_sooner(table, rows + 8 * (size_t)at, some, deadlines.records, 8, sooner + 8 * found);
    }
    return found;
}

static PyObject *write_packed(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    (void)module;
    if (!takes(count, 7)) return NULL;
    buffers held = {.count = 0};
    packed_batch batch;
    row_table table;
    const uint8_t *rows;
    uint8_t *sooner;
    size_t records, found = 0;
    if (!read_packed(&held, given[1], &batch) || !read_table(&held, given, &table, &rows, &records))
        return let_go(&held, NULL);
    if (records != batch.count || table.slot_bytes != batch.layout->value_bytes) {
        PyErr_SetString(PyExc_ValueError, "each record needs a row, whose slot has the width of its value");
        return let_go(&held, NULL);
    }
    if (!make_sooner(&table, records, &sooner)) return let_go(&held, NULL);
    OTHERS_MAY_RUN(records);
    if (sooner) found = packed_sooner(&table, &batch, rows, sooner);
    packed_part part;
    packed_begin(&part, &batch, batch.layout->key_columns, batch.layout->columns, 0);
    for (uint32_t at = 0, some; at < batch.count; at += some) {
        some = packed_next(&part, at);
        rows_write(&table, rows + 8 * (size_t)at, some, part.records, (ptrdiff_t)part.bytes);
    }
    OTHERS_WAIT;
    return let_go(&held, take_sooner(sooner, found));
}

static PyObject *write_values(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    (void)module;
    if (!takes(count, 7)) return NULL;
    buffers held = {.count = 0};
    row_table table;
    const uint8_t *rows, *values;
    uint8_t *sooner;
    size_t records, there, found = 0;
    ptrdiff_t stride;
    if (!read_table(&held, given, &table, &rows, &records) ||
        !(values = hold_items(&held, given[1], table.slot_bytes, &there, &stride)))
        return let_go(&held, NULL);
    if (records != there) {
        PyErr_SetString(PyExc_ValueError, "each value needs a row");
        return let_go(&held, NULL);
    }
    if (!make_sooner(&table, records, &sooner)) return let_go(&held, NULL);
    OTHERS_MAY_RUN(records);
    if (sooner) found = rows_sooner(&table, rows, records, values, stride, sooner);
    rows_write(&table, rows, records, values, stride);
    OTHERS_WAIT;
    return let_go(&held, take_sooner(sooner, found));
}

/* Reads the arrays of a call, which come in pairs: rows are copied from one with at least `from` rows to one with `to`
   rows. Returns the number of pairs, or -1 with an exception. */
static Py_ssize_t read_copies(
    buffers *held, PyObject *from_all, PyObject *to_all, size_t from, size_t to, row_copy *copies) {
    enum { ARRAYS_MAX = (BUFFERS_MAX - 2) / 2 };
    Py_ssize_t arrays = PyTuple_Size(from_all), others = arrays < 0 ? -1 : PyTuple_Size(to_all);
    if (others < 0) return -1;
    int fits = arrays == others && arrays <= ARRAYS_MAX;
    for (Py_ssize_t n = 0; n < arrays && fits; n++) {
        size_t there, room;
        row_copy *each = &copies[n];
        if (!(each->from = hold(held, PyTuple_GetItem(from_all, n), 0, &there)) ||
            !(each->to = hold(held, PyTuple_GetItem(to_all, n), 1, &room)))
            return -1;
        each->bytes = to ? room / to : 0;
        fits = room == each->bytes * to && there >= each->bytes * from;
    }
    if (fits) return arrays;
    PyErr_SetString(PyExc_ValueError, "these arrays are not of the same rows");
    return -1;
}

static PyObject *save_rows(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    (void)module;
    if (!takes(count, 6)) return NULL;
    buffers held = {.count = 0};
    row_copy copies[BUFFERS_MAX];
    size_t bytes, stop;
    const uint8_t *rows = hold(&held, given[0], 0, &bytes);
    uint8_t *places = rows ? hold(&held, given[1], 1, &stop) : NULL;
    if (!places) return let_go(&held, NULL);
    if (bytes % 8 || stop % 4) {
        PyErr_SetString(PyExc_ValueError, "rows are numbers of 8 bytes, places of 4");
        return let_go(&held, NULL);
    }
    stop /= 4;
    uint64_t first = PyLong_AsUnsignedLongLong(given[2]);
    uint64_t kept = PyErr_Occurred() ? 0 : PyLong_AsUnsignedLongLong(given[3]);
    if (PyErr_Occurred()) return let_go(&held, NULL);
    Py_ssize_t arrays = read_copies(&held, given[4], given[5], stop, stop, copies);
    if (arrays < 0) return let_go(&held, NULL);
    OTHERS_MAY_RUN(bytes / 8);
    kept = rows_remember(copies, (size_t)arrays, rows, bytes / 8, places, first, stop, kept);
    OTHERS_WAIT;
    return let_go(&held, PyLong_FromUnsignedLongLong(kept));
}

static PyObject *restore_rows(PyObject *module, PyObject *const *given, Py_ssize_t count) {
    (void)module;
    if (!takes(count, 4)) return NULL;
    buffers held = {.count = 0};
    row_copy copies[BUFFERS_MAX];
    size_t bytes;
    const uint8_t *places = hold(&held, given[0], 0, &bytes);
    if (!places) return let_go(&held, NULL);
    uint64_t kept = PyLong_AsUnsignedLongLong(given[1]);
    if (PyErr_Occurred()) return let_go(&held, NULL);
    Py_ssize_t arrays = read_copies(&held, given[2], given[3], kept, bytes / 4, copies);
    if (arrays < 0) return let_go(&held, NULL);
    size_t found = rows_recall(copies, (size_t)arrays, places, bytes / 4, kept);
    return let_go(&held, PyLong_FromSize_t(found));
}

#define FAST(name) {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, NULL}
PyMethodDef batch_methods[] = {
    {"is_canonical_packed", is_canonical_packed, METH_O, NULL},
    {"has_invalid_records", has_invalid_records, METH_O, NULL},
    {"find_invalid_record", find_invalid_record, METH_O, NULL},
    {"is_complete", is_complete, METH_O, NULL},
    {"unpack", unpack, METH_O, NULL},
    {"pack", pack, METH_O, NULL},
    FAST(unpack_keys),
    FAST(unpack_values),
    FAST(write_packed),
    FAST(write_values),
    FAST(save_rows),
    FAST(restore_rows),
    {NULL, NULL, 0, NULL},
};
