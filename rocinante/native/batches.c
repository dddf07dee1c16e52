/* Python bindings for packed.h and rows.h. */
#include "glue.h"

#include "flow_record.h"
#include "packed.h"
#include "rows.h"

/* Acquires and parses a packed batch. Returns 0 with an exception set if `obj` is not one. */
static int acquire_packed(buffer_set *bufs, PyObject *obj, packed_batch *batch) {
    size_t size;
    const uint8_t *data = acquire_buffer(bufs, obj, 0, &size);
    if (!data) return 0;
    if (packed_parse(batch, data, size)) return 1;
    PyErr_SetString(PyExc_ValueError, "not a packed batch");
    return 0;
}

static PyObject *is_canonical_packed(PyObject *module, PyObject *obj) {
    (void)module;
    buffer_set bufs = {.count = 0};
    packed_batch batch;
    size_t size;
    const uint8_t *data = acquire_buffer(&bufs, obj, 0, &size);
    if (!data) return NULL;
    int is_canonical = packed_parse(&batch, data, size);
    if (is_canonical) {
        RELEASE_GIL_IF_LARGE(batch.count);
        is_canonical = packed_is_canonical(&batch);
        REACQUIRE_GIL;
    }
    return release_buffers(&bufs, PyBool_FromLong(is_canonical));
}

static PyObject *has_invalid_records(PyObject *module, PyObject *obj) {
    (void)module;
    buffer_set bufs = {.count = 0};
    packed_batch batch;
    if (!acquire_packed(&bufs, obj, &batch)) return release_buffers(&bufs, NULL);
    RELEASE_GIL_IF_LARGE(batch.count);
    int valid = packed_records_valid(&batch);
    REACQUIRE_GIL;
    return release_buffers(&bufs, PyBool_FromLong(!valid));
}

/* Decodes the columns [first, stop) of all records into consecutive items at `dst`. */
static void decode_records(const packed_batch *batch, unsigned first, unsigned stop, uint8_t *dst) {
    packed_cursor cursor;
    packed_cursor_init(&cursor, batch, first, stop, 0);
    for (uint32_t start = 0, count; start < batch->count; start += count) {
        count = packed_cursor_read(&cursor, start);
        memcpy(dst, cursor.records, (size_t)count * cursor.stride);
        dst += (size_t)count * cursor.stride;
    }
}

static PyObject *unpack_into(PyObject *const *args, Py_ssize_t nargs, int values_only) {
    if (!check_arg_count(nargs, 2)) return NULL;
    buffer_set bufs = {.count = 0};
    packed_batch batch;
    size_t dst_size;
    if (!acquire_packed(&bufs, args[0], &batch)) return release_buffers(&bufs, NULL);
    uint8_t *dst = acquire_buffer(&bufs, args[1], 1, &dst_size);
    if (!dst) return release_buffers(&bufs, NULL);
    const record_layout *layout = batch.layout;
    if (dst_size != (uint64_t)batch.count * (values_only ? layout->value_bytes : layout->key_bytes)) {
        PyErr_SetString(PyExc_ValueError, "output buffer size does not match the batch");
        return release_buffers(&bufs, NULL);
    }
    RELEASE_GIL_IF_LARGE(batch.count);
    decode_records(&batch, values_only ? layout->key_columns : 0, values_only ? layout->columns : layout->key_columns,
                   dst);
    REACQUIRE_GIL;
    return release_buffers(&bufs, Py_NewRef(Py_None));
}

static PyObject *unpack_keys(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    return unpack_into(args, nargs, 0);
}

static PyObject *unpack_values(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    return unpack_into(args, nargs, 1);
}

static PyObject *unpack(PyObject *module, PyObject *obj) {
    (void)module;
    buffer_set bufs = {.count = 0};
    packed_batch batch;
    if (!acquire_packed(&bufs, obj, &batch)) return release_buffers(&bufs, NULL);
    const record_layout *layout = batch.layout;
    size_t record_bytes = (size_t)layout->key_bytes + layout->value_bytes;
    PyObject *result = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)(HEADER_BYTES + batch.count * record_bytes));
    if (!result) return release_buffers(&bufs, NULL);
    uint8_t *dst = (uint8_t *)PyBytes_AsString(result);
    memcpy(dst, bufs.views[0].buf, HEADER_BYTES);
    dst[5] = layout->kind;
    RELEASE_GIL_IF_LARGE(batch.count);
    decode_records(&batch, 0, layout->columns, dst + HEADER_BYTES);
    REACQUIRE_GIL;
    return release_buffers(&bufs, result);
}

/* Acquires and parses a fixed-kind batch. Returns NULL if `obj` is not one; an exception is set only if its buffer
   could not be acquired. */
static const record_layout *acquire_fixed(
    buffer_set *bufs, PyObject *obj, const uint8_t **records, uint32_t *count, size_t *size) {
    const uint8_t *data = acquire_buffer(bufs, obj, 0, size);
    if (!data) return NULL;
    *records = data + HEADER_BYTES;
    return fixed_parse(data, *size, count);
}

static PyObject *raise_not_fixed(void) {
    if (!PyErr_Occurred()) PyErr_SetString(PyExc_ValueError, "not a batch of a fixed kind");
    return NULL;
}

static PyObject *pack(PyObject *module, PyObject *obj) {
    (void)module;
    buffer_set bufs = {.count = 0};
    size_t fixed_size;
    uint32_t count;
    const uint8_t *records;
    const record_layout *layout = acquire_fixed(&bufs, obj, &records, &count, &fixed_size);
    if (!layout) return release_buffers(&bufs, raise_not_fixed());
    packed_batch plan;
    size_t packed_size;
    {
        RELEASE_GIL_IF_LARGE(count);
        packed_size = packed_plan(&plan, layout, records, count);
        REACQUIRE_GIL;
    }
    if (packed_size >= fixed_size || packed_size * RATIO_MAX < fixed_size)
        return release_buffers(&bufs, Py_NewRef(Py_None));
    PyObject *result = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)packed_size);
    if (!result) return release_buffers(&bufs, NULL);
    uint8_t *dst = (uint8_t *)PyBytes_AsString(result);
    RELEASE_GIL_IF_LARGE(count);
    packed_write(&plan, records, dst);
    REACQUIRE_GIL;
    return release_buffers(&bufs, result);
}

static PyObject *find_invalid_record(PyObject *module, PyObject *obj) {
    (void)module;
    buffer_set bufs = {.count = 0};
    size_t size;
    uint32_t count, invalid;
    const uint8_t *records;
    const record_layout *layout = acquire_fixed(&bufs, obj, &records, &count, &size);
    if (!layout) return release_buffers(&bufs, raise_not_fixed());
    RELEASE_GIL_IF_LARGE(count);
    invalid = fixed_find_invalid(layout, records, count);
    REACQUIRE_GIL;
    return release_buffers(&bufs, PyLong_FromLong(invalid < count ? (long)invalid : -1));
}

static PyObject *is_valid_fixed(PyObject *module, PyObject *obj) {
    (void)module;
    buffer_set bufs = {.count = 0};
    size_t size;
    uint32_t count;
    const uint8_t *records;
    const record_layout *layout = acquire_fixed(&bufs, obj, &records, &count, &size);
    if (PyErr_Occurred()) return release_buffers(&bufs, NULL);
    int valid = layout && (layout->key_bytes == KEY_V4_BYTES || !fixed_may_be_mapped(records));
    if (valid) {
        RELEASE_GIL_IF_LARGE(count);
        valid = fixed_find_invalid(layout, records, count) == count;
        REACQUIRE_GIL;
    }
    return release_buffers(&bufs, PyBool_FromLong(valid));
}

/* The arrays of a `TimeoutTable` (flows/timeouts.py). */
typedef struct {
    const uint8_t *timeouts, *zone_offsets;
    size_t timeouts_bytes, zone_offsets_bytes;
} timeout_table;

/* Sets the deadline of a record from its timeout. Returns 0 if the table has no entry for the record. */
static int fill_deadline(const timeout_table *table, const uint8_t *key, uint8_t *value, uint64_t now_ms) {
    size_t zone = load_be16(key);
    if (zone >= table->zone_offsets_bytes / 8) return 0;
    uint64_t entry = load64(table->zone_offsets + 8 * zone) + ((get_flags(value) & SEEN_REPLY) != 0);
    entry += 2 * ((uint64_t)key[PROTOCOL_OFFSET] * (TCP_STATE_MAX + 1) + value[STATE_OFFSET]);
    if (entry >= table->timeouts_bytes / 8) return 0;
    uint64_t timeout_ms = load64(table->timeouts + 8 * entry);
    uint64_t updated_ms = get_updated_ms(value);
    int is_recent = updated_ms <= now_ms && updated_ms + timeout_ms > now_ms;
    store_be64(value, (is_recent ? updated_ms : now_ms) + timeout_ms);
    return 1;
}

static PyObject *fill_times(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (!check_arg_count(nargs, 5)) return NULL;
    buffer_set bufs = {.count = 0};
    timeout_table table;
    size_t size;
    uint32_t count;
    const uint8_t *records;
    const record_layout *layout = acquire_fixed(&bufs, args[0], &records, &count, &size);
    if (!layout) return release_buffers(&bufs, PyErr_Occurred() ? NULL : Py_NewRef(Py_None));
    if (fixed_has_timestamps(layout, records, count)) return release_buffers(&bufs, Py_NewRef(args[0]));
    uint64_t now_ms = PyLong_AsUnsignedLongLong(args[1]);
    uint64_t updated_ms = PyErr_Occurred() ? 0 : PyLong_AsUnsignedLongLong(args[2]);
    if (PyErr_Occurred() || !(table.timeouts = acquire_buffer(&bufs, args[3], 0, &table.timeouts_bytes)) ||
        !(table.zone_offsets = acquire_buffer(&bufs, args[4], 0, &table.zone_offsets_bytes)))
        return release_buffers(&bufs, NULL);
    PyObject *result = PyBytes_FromStringAndSize((const char *)records - HEADER_BYTES, (Py_ssize_t)size);
    if (!result) return release_buffers(&bufs, NULL);
    uint8_t *key = (uint8_t *)PyBytes_AsString(result) + HEADER_BYTES;
    int valid = 1;
    RELEASE_GIL_IF_LARGE(count);
    for (uint32_t i = 0; valid && i < count; i++, key += layout->key_bytes + layout->value_bytes) {
        uint8_t *value = key + layout->key_bytes;
        if (!get_updated_ms(value)) store_be64(value + UPDATED_OFFSET, updated_ms);
        if (table.timeouts_bytes && !load64(value)) valid = fill_deadline(&table, key, value, now_ms);
    }
    REACQUIRE_GIL;
    if (valid && memcmp(PyBytes_AsString(result), records - HEADER_BYTES, size)) return release_buffers(&bufs, result);
    Py_DECREF(result);
    if (valid) return release_buffers(&bufs, Py_NewRef(args[0]));
    PyErr_SetString(PyExc_IndexError, "the table has no timeout for a record");
    return release_buffers(&bufs, NULL);
}

/* --- table rows */

/* Acquires and validates the row numbers and the table's arrays. `args` is (rows, values, slots, earliest, states,
   changed, change). Returns 0 with an exception set on failure. */
static int acquire_table(
    buffer_set *bufs, PyObject *const *args, row_table *table, const uint8_t **rows, size_t *count) {
    size_t rows_bytes, slots_bytes, earliest_bytes, states_bytes, changed_bytes = 0;
    if (!(*rows = acquire_buffer(bufs, args[0], 0, &rows_bytes)) ||
        !(table->slots = acquire_buffer(bufs, args[2], 1, &slots_bytes)) ||
        !(table->earliest = acquire_buffer(bufs, args[3], 1, &earliest_bytes)) ||
        !(table->states = acquire_buffer(bufs, args[4], 1, &states_bytes)))
        return 0;
    table->changed = NULL;
    if (args[6] != Py_None) {
        unsigned long change = PyLong_AsUnsignedLong(args[6]);
        if (PyErr_Occurred() || !(table->changed = acquire_buffer(bufs, args[5], 1, &changed_bytes))) return 0;
        table->change = (uint32_t)change;
    }
    *count = rows_bytes / 8;
    table->capacity = states_bytes;
    table->slot_bytes = states_bytes ? slots_bytes / states_bytes : 0;
    size_t blocks = (states_bytes + BLOCK_ROWS - 1) / BLOCK_ROWS;
    if (rows_bytes % 8 || table->slot_bytes < 8 || earliest_bytes != blocks * 8 ||
        slots_bytes != states_bytes * table->slot_bytes || (table->changed && changed_bytes != states_bytes * 4)) {
        PyErr_SetString(PyExc_ValueError, "table arrays have inconsistent sizes");
        return 0;
    }
    if (rows_in_bounds(table, *rows, *count)) return 1;
    PyErr_SetString(PyExc_IndexError, "row is out of range");
    return 0;
}

/* Allocates the output for rows whose deadline moves earlier, if the caller tracks changes. Returns 0 with an exception
   set on failure. */
static int alloc_earlier(const row_table *table, size_t records, uint8_t **earlier) {
    *earlier = table->changed ? PyMem_Malloc(8 * records + 1) : NULL;
    if (!table->changed || *earlier) return 1;
    PyErr_NoMemory();
    return 0;
}

/* Converts that output to a bytes object and frees it. */
static PyObject *earlier_to_bytes(uint8_t *earlier, size_t count) {
    PyObject *result = PyBytes_FromStringAndSize((const char *)earlier, earlier ? (Py_ssize_t)(8 * count) : 0);
    PyMem_Free(earlier);
    return result;
}

static size_t packed_find_earlier(
    const row_table *table, const packed_batch *batch, const uint8_t *rows, uint8_t *earlier) {
    packed_cursor deadlines;
    size_t found = 0;
    unsigned deadline_column = batch->layout->key_columns;
    packed_cursor_init(&deadlines, batch, deadline_column, deadline_column + 1, 0);
    for (uint32_t start = 0, block_count; start < batch->count; start += block_count) {
        block_count = packed_cursor_read(&deadlines, start);
        found += rows_find_earlier(table, rows + 8 * (size_t)start, block_count, deadlines.records, 8,
                                   earlier + 8 * found);
    }
    return found;
}

static PyObject *write_packed(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (!check_arg_count(nargs, 7)) return NULL;
    buffer_set bufs = {.count = 0};
    packed_batch batch;
    row_table table;
    const uint8_t *rows;
    uint8_t *earlier;
    size_t records, found = 0;
    if (!acquire_packed(&bufs, args[1], &batch) || !acquire_table(&bufs, args, &table, &rows, &records))
        return release_buffers(&bufs, NULL);
    if (records != batch.count || table.slot_bytes != batch.layout->value_bytes) {
        PyErr_SetString(PyExc_ValueError, "expected one row per record, and slots as wide as the values");
        return release_buffers(&bufs, NULL);
    }
    if (!alloc_earlier(&table, records, &earlier)) return release_buffers(&bufs, NULL);
    RELEASE_GIL_IF_LARGE(records);
    if (earlier) found = packed_find_earlier(&table, &batch, rows, earlier);
    packed_cursor cursor;
    packed_cursor_init(&cursor, &batch, batch.layout->key_columns, batch.layout->columns, 0);
    for (uint32_t start = 0, block_count; start < batch.count; start += block_count) {
        block_count = packed_cursor_read(&cursor, start);
        rows_write(&table, rows + 8 * (size_t)start, block_count, cursor.records, (ptrdiff_t)cursor.stride);
    }
    REACQUIRE_GIL;
    return release_buffers(&bufs, earlier_to_bytes(earlier, found));
}

static PyObject *write_values(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (!check_arg_count(nargs, 7)) return NULL;
    buffer_set bufs = {.count = 0};
    row_table table;
    const uint8_t *rows, *values;
    uint8_t *earlier;
    size_t records, value_count, found = 0;
    ptrdiff_t stride;
    if (!acquire_table(&bufs, args, &table, &rows, &records) ||
        !(values = acquire_strided(&bufs, args[1], table.slot_bytes, &value_count, &stride)))
        return release_buffers(&bufs, NULL);
    if (records != value_count) {
        PyErr_SetString(PyExc_ValueError, "expected one row per value");
        return release_buffers(&bufs, NULL);
    }
    if (!alloc_earlier(&table, records, &earlier)) return release_buffers(&bufs, NULL);
    RELEASE_GIL_IF_LARGE(records);
    if (earlier) found = rows_find_earlier(&table, rows, records, values, stride, earlier);
    rows_write(&table, rows, records, values, stride);
    REACQUIRE_GIL;
    return release_buffers(&bufs, earlier_to_bytes(earlier, found));
}

/* Acquires two tuples of arrays as pairs. Each source must have at least `src_rows` rows, and each destination exactly
   `dst_rows`. Returns the number of pairs, or -1 with an exception set. */
static Py_ssize_t acquire_array_pairs(
    buffer_set *bufs, PyObject *sources, PyObject *destinations, size_t src_rows, size_t dst_rows, array_pair *pairs) {
    enum { ARRAYS_MAX = (BUFFERS_MAX - 2) / 2 };
    Py_ssize_t pair_count = PyTuple_Size(sources), dst_count = pair_count < 0 ? -1 : PyTuple_Size(destinations);
    if (dst_count < 0) return -1;
    int valid = pair_count == dst_count && pair_count <= ARRAYS_MAX;
    for (Py_ssize_t i = 0; i < pair_count && valid; i++) {
        size_t src_size, dst_size;
        array_pair *pair = &pairs[i];
        if (!(pair->src = acquire_buffer(bufs, PyTuple_GetItem(sources, i), 0, &src_size)) ||
            !(pair->dst = acquire_buffer(bufs, PyTuple_GetItem(destinations, i), 1, &dst_size)))
            return -1;
        pair->row_bytes = dst_rows ? dst_size / dst_rows : 0;
        valid = dst_size == pair->row_bytes * dst_rows && src_size >= pair->row_bytes * src_rows;
    }
    if (valid) return pair_count;
    PyErr_SetString(PyExc_ValueError, "source and destination arrays do not match");
    return -1;
}

static PyObject *save_rows(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (!check_arg_count(nargs, 6)) return NULL;
    buffer_set bufs = {.count = 0};
    array_pair pairs[BUFFERS_MAX];
    size_t size, stop;
    const uint8_t *rows = acquire_buffer(&bufs, args[0], 0, &size);
    uint8_t *positions = rows ? acquire_buffer(&bufs, args[1], 1, &stop) : NULL;
    if (!positions) return release_buffers(&bufs, NULL);
    if (size % 8 || stop % 4) {
        PyErr_SetString(PyExc_ValueError, "rows must be int64 and positions must be uint32");
        return release_buffers(&bufs, NULL);
    }
    stop /= 4;
    uint64_t first = PyLong_AsUnsignedLongLong(args[2]);
    uint64_t saved = PyErr_Occurred() ? 0 : PyLong_AsUnsignedLongLong(args[3]);
    if (PyErr_Occurred()) return release_buffers(&bufs, NULL);
    Py_ssize_t pair_count = acquire_array_pairs(&bufs, args[4], args[5], stop, stop, pairs);
    if (pair_count < 0) return release_buffers(&bufs, NULL);
    RELEASE_GIL_IF_LARGE(size / 8);
    saved = rows_save(pairs, (size_t)pair_count, rows, size / 8, positions, first, stop, saved);
    REACQUIRE_GIL;
    return release_buffers(&bufs, PyLong_FromUnsignedLongLong(saved));
}

static PyObject *restore_rows(PyObject *module, PyObject *const *args, Py_ssize_t nargs) {
    (void)module;
    if (!check_arg_count(nargs, 4)) return NULL;
    buffer_set bufs = {.count = 0};
    array_pair pairs[BUFFERS_MAX];
    size_t size;
    const uint8_t *positions = acquire_buffer(&bufs, args[0], 0, &size);
    if (!positions) return release_buffers(&bufs, NULL);
    uint64_t saved = PyLong_AsUnsignedLongLong(args[1]);
    if (PyErr_Occurred()) return release_buffers(&bufs, NULL);
    Py_ssize_t pair_count = acquire_array_pairs(&bufs, args[2], args[3], saved, size / 4, pairs);
    if (pair_count < 0) return release_buffers(&bufs, NULL);
    size_t restored = rows_restore(pairs, (size_t)pair_count, positions, size / 4, saved);
    return release_buffers(&bufs, PyLong_FromSize_t(restored));
}

#define FASTCALL_METHOD(name) {#name, (PyCFunction)(void (*)(void))name, METH_FASTCALL, NULL}
PyMethodDef batch_methods[] = {
    {"is_canonical_packed", is_canonical_packed, METH_O, NULL},
    {"has_invalid_records", has_invalid_records, METH_O, NULL},
    {"find_invalid_record", find_invalid_record, METH_O, NULL},
    {"is_valid_fixed", is_valid_fixed, METH_O, NULL},
    {"unpack", unpack, METH_O, NULL},
    {"pack", pack, METH_O, NULL},
    FASTCALL_METHOD(fill_times),
    FASTCALL_METHOD(unpack_keys),
    FASTCALL_METHOD(unpack_values),
    FASTCALL_METHOD(write_packed),
    FASTCALL_METHOD(write_values),
    FASTCALL_METHOD(save_rows),
    FASTCALL_METHOD(restore_rows),
    {NULL, NULL, 0, NULL},
};
