/* The `SnapshotScanner` and `PositionScanner` types: scan all keys of a store for the versions that a snapshot needs.
   `state/kv/disk_layout.py` describes the records.

   A node scans millions of keys this way while it serves requests, so all work is done without the GIL. */
#include "leveldb_store.h"

#include "byte_buffer.h"
#include "records.h"

/* Size of a version in a snapshot, excluding its key and value but including their length fields
   (`state/snapshot/encode.py`). */
enum { VERSION_OVERHEAD_BYTES = 43, KEY_SIZE_BYTES = 2 };

/* Flags of a position. */
enum { IS_DELETION = 1, IS_NEWEST = 2 };

typedef struct {
    uint64_t main_rev;
    uint32_t sub_rev;
    uint8_t fields[24]; /* create revision, version and lease, as encoded in the record */
    int has_value;
} key_version;

/* The instance struct of both types. */
typedef struct {
    PyObject_HEAD
    NativeLevelDb *keys, *values;
    int64_t compacted, revision;
    size_t limit;          /* section size in bytes, or number of positions, that ends a chunk */
    byte_buffer prefix;    /* the current key as encoded in its "k" records, without the position */
    key_version *versions; /* versions of the current key that are not emitted yet, newest first */
    size_t count, capacity;
    int is_exhausted;
} SnapshotScanner;

static int has_prefix(const byte_buffer *prefix, const char *db_key, size_t size) {
    return size == prefix->used + POSITION_BYTES && !memcmp(db_key, prefix->data, prefix->used);
}

/* Returns the database key at the iterator if it is a "k" record of the current key, and NULL otherwise. */
static const uint8_t *peek_current_key(const SnapshotScanner *self, void *iter) {
    size_t size;
    const char *db_key = leveldb.iter_valid(iter) ? leveldb.iter_key(iter, &size) : NULL;
    return db_key && has_prefix(&self->prefix, db_key, size) ? (const uint8_t *)db_key : NULL;
}

static int add_version(SnapshotScanner *self, const uint8_t *position, const uint8_t *meta) {
    if (self->count == self->capacity) {
        size_t capacity = 2 * self->capacity + 16;
        key_version *versions = realloc(self->versions, capacity * sizeof *versions);
        if (!versions) return 0;
        self->versions = versions;
        self->capacity = capacity;
    }
    key_version *version = &self->versions[self->count++];
    version->main_rev = ~load_be64(position);
    version->sub_rev = ~load_be32(position + 8);
    memcpy(version->fields, meta, sizeof version->fields);
    version->has_value = load_be64(meta + 8) != 0;
    return 1;
}

/* Seeks past all records of the current key. */
static void seek_next_key(SnapshotScanner *self, void *iter) {
    uint8_t *last = &self->prefix.data[self->prefix.used - 1];
    (*last)++; /* the prefix ends with 0 0 */
    leveldb.iter_seek(iter, (char *)self->prefix.data, self->prefix.used);
    (*last)--;
}

/* Seeks to the newest version of the current key that is visible at `self->revision`. Returns 0 if out of memory. */
static int seek_visible_version(SnapshotScanner *self, void *iter) {
    size_t used = self->prefix.used;
    uint8_t *position = byte_buffer_extend(&self->prefix, POSITION_BYTES);
    if (!position) return 0;
    put_position(position, ~(uint64_t)self->revision, 0);
    leveldb.iter_seek(iter, (char *)self->prefix.data, self->prefix.used);
    self->prefix.used = used;
    return 1;
}

/* Advances to the next key and loads the versions of it that the snapshot needs, possibly none. */
static scan_status load_next_key(SnapshotScanner *self, void *iter) {
    size_t size;
    const char *db_key = leveldb.iter_valid(iter) ? leveldb.iter_key(iter, &size) : NULL;
    if (!db_key || !size || *db_key != 'k') {
        self->is_exhausted = 1;
        return SCAN_OK;
    }
    if (size < 3 + POSITION_BYTES) return SCAN_CORRUPT;
    self->prefix.used = 0;
    uint8_t *prefix = byte_buffer_extend(&self->prefix, size - POSITION_BYTES);
    if (!prefix) return SCAN_NO_MEMORY;
    memcpy(prefix, db_key, size - POSITION_BYTES);

    const uint8_t *record;
    int has_seeked = 0;
    while ((record = peek_current_key(self, iter))) {
        const uint8_t *position = record + self->prefix.used;
        if ((int64_t)~load_be64(position) > self->revision) {
            if (has_seeked++) return SCAN_CORRUPT;
            if (!seek_visible_version(self, iter)) return SCAN_NO_MEMORY;
            continue;
        }
        const uint8_t *meta = (const uint8_t *)leveldb.iter_value(iter, &size);
        if (size != VERSION_META_BYTES) return SCAN_CORRUPT;
        if (!add_version(self, position, meta)) return SCAN_NO_MEMORY;
        leveldb.iter_next(iter);
        const key_version *last = &self->versions[self->count - 1];
        int64_t main_rev = (int64_t)last->main_rev;
        if (main_rev > self->compacted) continue;
        if (!last->has_value && main_rev < self->compacted) self->count--;
        if (peek_current_key(self, iter)) seek_next_key(self, iter); /* older versions are not visible to any read */
        break;
    }
    return SCAN_OK;
}

/* Opens an iterator positioned after the current key. */
static void *resume_scan(SnapshotScanner *self, lookup_timer *timer) {
    void *iter = leveldb.create_iterator(self->keys->db, self->keys->read_options);
    if (self->prefix.used) seek_next_key(self, iter);
    else leveldb.iter_seek(iter, "k", 1);
    lookup_timer_lap(timer);
    return iter;
}

/* --- snapshot sections */

/* Writes the key in a "k" record prefix, unescaping 0 255 to NUL. Returns a pointer past it. */
static uint8_t *put_unescaped_key(uint8_t *dst, const byte_buffer *prefix) {
    const uint8_t *src = prefix->data + 1, *end = prefix->data + prefix->used - 2;
    for (; src < end; src += *src ? 1 : 2) *dst++ = *src;
    return dst;
}

/* Appends one version of the current key. `record` is its "r" record, or NULL for a deletion. */
static scan_status put_version(
    const SnapshotScanner *self, const key_version *version, byte_buffer *section, const uint8_t *record,
    size_t record_bytes) {
    size_t used = section->used;
    uint8_t *dst = byte_buffer_extend(section, VERSION_OVERHEAD_BYTES + self->prefix.used + record_bytes);
    if (!dst) return SCAN_NO_MEMORY;
    uint8_t *end = put_unescaped_key(dst + KEY_SIZE_BYTES, &self->prefix);
    size_t key_bytes = (size_t)(end - dst) - KEY_SIZE_BYTES, value_bytes = 0;
    if (record) {
        if (record_bytes < RECORD_HEADER_BYTES + key_bytes || load_be16(record + KEY_SIZE_OFFSET) != key_bytes ||
            memcmp(record + RECORD_HEADER_BYTES, dst + KEY_SIZE_BYTES, key_bytes))
            return SCAN_CORRUPT; /* the record belongs to another key */
        value_bytes = record_bytes - RECORD_HEADER_BYTES - key_bytes;
    }
    store_be16(dst, (uint16_t)key_bytes);
    dst = put_position(end, version->main_rev, version->sub_rev);
    memcpy(dst, version->fields, sizeof version->fields);
    dst += sizeof version->fields;
    *dst = (uint8_t)version->has_value;
    store_be32(dst + 1, (uint32_t)value_bytes);
    if (record) memcpy(dst + 5, record + RECORD_HEADER_BYTES + key_bytes, value_bytes);
    section->used = used + VERSION_OVERHEAD_BYTES + key_bytes + value_bytes;
    return SCAN_OK;
}

/* Fetches the value of a version, if it has one, and appends the version to `section`. */
static scan_status read_version(
    const SnapshotScanner *self, const key_version *version, byte_buffer *section, lookup_timer *timer, char **error) {
    if (!version->has_value) return put_version(self, version, section, NULL, 0);
    uint8_t db_key[1 + POSITION_BYTES] = {'r'};
    put_position(db_key + 1, version->main_rev, version->sub_rev);
    size_t size;
    char *record =
        leveldb.get(self->values->db, self->values->read_options, (char *)db_key, sizeof db_key, &size, error);
    lookup_timer_lap(timer);
    if (*error) return SCAN_DB_ERROR;
    scan_status status = record ? put_version(self, version, section, (uint8_t *)record, size) : SCAN_CORRUPT;
    if (record) leveldb.free(record);
    return status;
}

static PyObject *next_section(PyObject *op) {
    SnapshotScanner *self = (SnapshotScanner *)op;
    if (!check_open(self->keys) || !check_open(self->values)) return NULL;
    byte_buffer section = {NULL, 0, 0};
    size_t count = 0;
    char *error = NULL;
    void *iter = NULL;
    scan_status status = SCAN_OK;
    lookup_timer timer;
    Py_BEGIN_ALLOW_THREADS;
    timer = lookup_timer_start();
    while (status == SCAN_OK && !self->is_exhausted && section.used < self->limit)
        if (self->count) {
            status = read_version(self, &self->versions[--self->count], &section, &timer, &error);
            count++;
        } else {
            if (!iter) iter = resume_scan(self, &timer);
            status = load_next_key(self, iter);
        }
    status = finish_scan(iter, status, &error);
    Py_END_ALLOW_THREADS;
    record_lookup_times(self->values, &timer);
    PyObject *result = NULL;
    if (check_scan_status(status, error) && count)
        result = Py_BuildValue("(Nn)", bytes_or_none(section.data, section.used), (Py_ssize_t)count);
    free(section.data);
    return result;
}

/* --- positions */

/* Moves the positions of the current key's versions to the output buffers. Returns 0 if out of memory. */
static int put_positions(SnapshotScanner *self, byte_buffer *main_revs, byte_buffer *sub_revs, byte_buffer *flags) {
    for (size_t i = 0; i < self->count; i++) {
        const key_version *version = &self->versions[i];
        uint8_t *main_rev = byte_buffer_extend(main_revs, sizeof version->main_rev),
                *sub_rev = byte_buffer_extend(sub_revs, sizeof version->sub_rev), *flag = byte_buffer_extend(flags, 1);
        if (!main_rev || !sub_rev || !flag) return 0;
        store64(main_rev, version->main_rev);
        store32(sub_rev, version->sub_rev);
        *flag = (uint8_t)((version->has_value ? 0 : IS_DELETION) | (i ? 0 : IS_NEWEST));
    }
    self->count = 0;
    return 1;
}

static PyObject *next_positions(PyObject *op) {
    SnapshotScanner *self = (SnapshotScanner *)op;
    if (!check_open(self->keys)) return NULL;
    byte_buffer main_revs = {NULL, 0, 0}, sub_revs = main_revs, flags = main_revs;
    char *error = NULL;
    void *iter = NULL;
    scan_status status = SCAN_OK;
    lookup_timer timer;
    Py_BEGIN_ALLOW_THREADS;
    timer = lookup_timer_start();
    while (status == SCAN_OK && !self->is_exhausted && flags.used < self->limit) {
        if (!iter) iter = resume_scan(self, &timer);
        status = load_next_key(self, iter);
        if (status == SCAN_OK && !put_positions(self, &main_revs, &sub_revs, &flags)) status = SCAN_NO_MEMORY;
    }
    status = finish_scan(iter, status, &error);
    Py_END_ALLOW_THREADS;
    record_lookup_times(self->keys, &timer);
    PyObject *result = NULL;
    if (check_scan_status(status, error) && flags.used)
        result = Py_BuildValue("(NNN)", bytes_or_none(main_revs.data, main_revs.used),
                               bytes_or_none(sub_revs.data, sub_revs.used), bytes_or_none(flags.data, flags.used));
    free(main_revs.data);
    free(sub_revs.data);
    free(flags.data);
    return result;
}

/* --- type definitions */

static void dealloc(PyObject *op) {
    SnapshotScanner *self = (SnapshotScanner *)op;
    free(self->prefix.data);
    free(self->versions);
    Py_XDECREF((PyObject *)self->keys);
    Py_XDECREF((PyObject *)self->values);
    free_object(op);
}

static PyObject *new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    PyObject *keys, *values;
    long long compacted, revision;
    Py_ssize_t limit;
    static char *keywords[] = {"", "", "compacted", "revision", "limit", NULL};
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "OO$LLn", keywords, &keys, &values, &compacted, &revision, &limit))
        return NULL;
    if (!is_leveldb(keys) || !is_leveldb(values) || limit < 1) {
        PyErr_SetString(PyExc_TypeError, "expected two NativeLevelDb objects and a positive limit");
        return NULL;
    }
    SnapshotScanner *self = alloc_object(type);
    if (!self) return NULL;
    self->keys = (NativeLevelDb *)Py_NewRef(keys);
    self->values = (NativeLevelDb *)Py_NewRef(values);
    self->compacted = compacted;
    self->revision = revision;
    self->limit = (size_t)limit;
    return (PyObject *)self;
}

#define SCANNER_SLOTS(next)                                                                                            \
    {{Py_tp_new, new},                                                                                                 \
     {Py_tp_dealloc, dealloc},                                                                                         \
     {Py_tp_iter, PyObject_SelfIter},                                                                                  \
     {Py_tp_iternext, next},                                                                                           \
     {0, NULL}}
static PyType_Slot snapshot_slots[] = SCANNER_SLOTS(next_section), position_slots[] = SCANNER_SLOTS(next_positions);

PyType_Spec snapshot_scanner_spec = {"rocinante.native._compiled.SnapshotScanner", sizeof(SnapshotScanner), 0,
                                     Py_TPFLAGS_DEFAULT, snapshot_slots};
PyType_Spec position_scanner_spec = {"rocinante.native._compiled.PositionScanner", sizeof(SnapshotScanner), 0,
                                     Py_TPFLAGS_DEFAULT, position_slots};
