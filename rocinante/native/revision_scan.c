/* The `RevisionScanner` type: reads key versions in revision order and encodes them as in etcd's database.
   `state/kv/disk_layout.py` describes the records. All work is done without the GIL. */
#include "leveldb_store.h"

#include "byte_buffer.h"
#include "key_value.h"
#include "records.h"

/* An item's key in etcd's database: main revision, '_', sub revision. A deletion has an additional 't'. */
enum { ETCD_KEY_BYTES = 17 };

/* Maximum number of records to step over before seeking instead. */
enum { STEPS_BEFORE_SEEK = 16 };

typedef struct {
    PyObject_HEAD
    NativeLevelDb *values;
    buffer_set bufs;
    const uint8_t *main_revs, *sub_revs;
    size_t count, next, chunk_bytes;
} RevisionScanner;

/* Appends the etcd item for an "r" record to `items`, and its size to `sizes`. */
static scan_status put_item(
    byte_buffer *items, byte_buffer *sizes, const uint8_t *position, const uint8_t *record, size_t record_bytes) {
    if (record_bytes < RECORD_HEADER_BYTES ||
        record_bytes < RECORD_HEADER_BYTES + (size_t)load_be16(record + KEY_SIZE_OFFSET))
        return SCAN_CORRUPT;
    uint64_t version = load_be64(record + 8);
    key_value kv = {.key = (const char *)record + RECORD_HEADER_BYTES,
                    .key_bytes = load_be16(record + KEY_SIZE_OFFSET)};
    if (version) {
        kv.value = kv.key + kv.key_bytes;
        kv.value_bytes = record_bytes - RECORD_HEADER_BYTES - kv.key_bytes;
        kv.fields[CREATE_REVISION] = load_be64(record);
        kv.fields[MOD_REVISION] = load_be64(position);
        kv.fields[VERSION] = version;
        kv.fields[LEASE] = load_be64(record + 16);
    }
    size_t etcd_key_bytes = ETCD_KEY_BYTES + (version ? 0 : 1), size = etcd_key_bytes + key_value_bytes(&kv);
    uint8_t *dst = byte_buffer_extend(items, size), *size_out = byte_buffer_extend(sizes, sizeof(uint32_t));
    if (!dst || !size_out) return SCAN_NO_MEMORY;
    store32(size_out, (uint32_t)size);
    memcpy(dst, position, 8);
    dst[8] = '_';
    store_be64(dst + 9, load_be32(position + 8));
    if (!version) dst[ETCD_KEY_BYTES] = 't';
    put_key_value(dst + etcd_key_bytes, &kv);
    return SCAN_OK;
}

/* Moves the iterator forward or backward to a record. Returns whether the record exists. */
static int seek_record(void *iter, const uint8_t *db_key, lookup_timer *timer) {
    for (int steps = 0;; steps++) {
        size_t size;
        const char *current = leveldb.iter_valid(iter) ? leveldb.iter_key(iter, &size) : NULL;
        if (current && size == 1 + POSITION_BYTES) {
            int order = memcmp(current, db_key, size);
            if (!order) return 1;
            if (order < 0 && steps < STEPS_BEFORE_SEEK) {
                leveldb.iter_next(iter);
                continue;
            }
        }
        if (steps > STEPS_BEFORE_SEEK) return 0;
        steps = STEPS_BEFORE_SEEK;
        leveldb.iter_seek(iter, (const char *)db_key, 1 + POSITION_BYTES);
        lookup_timer_lap(timer);
    }
}

static PyObject *next_chunk(PyObject *op) {
    RevisionScanner *self = (RevisionScanner *)op;
    if (!check_open(self->values)) return NULL;
    byte_buffer items = {NULL, 0, 0}, sizes = items;
    char *error = NULL;
    void *iter = NULL;
    scan_status status = SCAN_OK;
    lookup_timer timer;
    Py_BEGIN_ALLOW_THREADS;
    timer = lookup_timer_start();
    if (self->next < self->count) iter = leveldb.create_iterator(self->values->db, self->values->read_options);
    while (status == SCAN_OK && self->next < self->count && items.used < self->chunk_bytes) {
        uint8_t db_key[1 + POSITION_BYTES] = {'r'};
        put_position(db_key + 1, load64(self->main_revs + 8 * self->next), load32(self->sub_revs + 4 * self->next));
        self->next++;
        size_t size = 0;
        const char *record = seek_record(iter, db_key, &timer) ? leveldb.iter_value(iter, &size) : NULL;
        status = record ? put_item(&items, &sizes, db_key + 1, (const uint8_t *)record, size) : SCAN_CORRUPT;
    }
    status = finish_scan(iter, status, &error);
    Py_END_ALLOW_THREADS;
    record_lookup_times(self->values, &timer);
    PyObject *result = NULL;
    if (check_scan_status(status, error) && items.used)
        result = Py_BuildValue("(NN)", bytes_or_none(items.data, items.used), bytes_or_none(sizes.data, sizes.used));
    free(items.data);
    free(sizes.data);
    return result;
}

static void dealloc(PyObject *op) {
    RevisionScanner *self = (RevisionScanner *)op;
    release_buffers(&self->bufs, NULL);
    Py_XDECREF((PyObject *)self->values);
    free_object(op);
}

static PyObject *new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    PyObject *values, *main_revs, *sub_revs;
    Py_ssize_t chunk_bytes;
    static char *keywords[] = {"", "", "", "chunk_bytes", NULL};
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "OOO$n", keywords, &values, &main_revs, &sub_revs, &chunk_bytes))
        return NULL;
    if (!is_leveldb(values) || chunk_bytes < 1) {
        PyErr_SetString(PyExc_TypeError, "expected a NativeLevelDb and a positive chunk size");
        return NULL;
    }
    RevisionScanner *self = alloc_object(type);
    if (!self) return NULL;
    self->values = (NativeLevelDb *)Py_NewRef(values);
    self->chunk_bytes = (size_t)chunk_bytes;
    size_t main_revs_bytes, sub_revs_bytes;
    if ((self->main_revs = acquire_buffer(&self->bufs, main_revs, 0, &main_revs_bytes)) &&
        (self->sub_revs = acquire_buffer(&self->bufs, sub_revs, 0, &sub_revs_bytes))) {
        self->count = main_revs_bytes / 8;
        if (main_revs_bytes == 8 * self->count && sub_revs_bytes == 4 * self->count) return (PyObject *)self;
        PyErr_SetString(PyExc_ValueError, "expected int64 main revisions and as many uint32 sub revisions");
    }
    Py_DECREF(self);
    return NULL;
}

static PyType_Slot slots[] = {{Py_tp_new, new},
                              {Py_tp_dealloc, dealloc},
                              {Py_tp_iter, PyObject_SelfIter},
                              {Py_tp_iternext, next_chunk},
                              {0, NULL}};

PyType_Spec revision_scanner_spec = {"rocinante.native._compiled.RevisionScanner", sizeof(RevisionScanner), 0,
                                     Py_TPFLAGS_DEFAULT, slots};
