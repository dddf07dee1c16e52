/* The types `SnapshotScanner` and `PositionScanner`: walk over all keys of a store, and find the versions that a snapshot needs.
   `state/kv/records.py` describes the records.

   A node reads millions of keys for this while it serves. So all of the work is done without the interpreter's lock. */
#include "leveldb_store.h"

#include "records.h"
#include "text.h"

/* What a snapshot has of a version beside its key and value, with the sizes of both (`state/snapshot/encode.py`). */
enum { VERSION_BYTES = 43, KEY_SIZE_BYTES = 2 };

/* Of a place. */
enum { IS_DELETION = 1, IS_NEWEST = 2 };

typedef struct {
    uint64_t main;
    uint32_t sub;
    uint8_t fields[24]; /* create, version and lease, as they are in the record */
    int is_value;
} version;

typedef struct {
    PyObject_HEAD
    NativeLevelDb *keys, *values;
    int64_t compacted, revision;
    size_t most;       /* the size of a section, or the number of places, with which a part ends */
    text name;         /* the present key as a record "k" has it, without the place */
    version *versions; /* those of the present key that are still to be taken, the newest one first */
    size_t count, room;
    int is_over;
} SnapshotScanner;

static int is_same(const text *name, const char *entry, size_t bytes) {
    return bytes == name->used + PLACE_BYTES && !memcmp(entry, name->at, name->used);
}

/* The key at the iterator, if it is another record "k" of the present key. */
static const uint8_t *same_key(const SnapshotScanner *self, void *at) {
    size_t bytes;
    const char *entry = leveldb.iter_valid(at) ? leveldb.iter_key(at, &bytes) : NULL;
    return entry && is_same(&self->name, entry, bytes) ? (const uint8_t *)entry : NULL;
}

static int add_version(SnapshotScanner *self, const uint8_t *place, const uint8_t *head) {
    if (self->count == self->room) {
        size_t room = 2 * self->room + 16;
        version *versions = realloc(self->versions, room * sizeof *versions);
        if (!versions) return 0;
        self->versions = versions;
        self->room = room;
    }
    version *each = &self->versions[self->count++];
    each->main = ~big64(place);
    each->sub = ~big32(place + 8);
    memcpy(each->fields, head, sizeof each->fields);
    each->is_value = big64(head + 8) != 0;
    return 1;
}

/* Goes on behind all records of the present key. */
static void seek_next(SnapshotScanner *self, void *at) {
    uint8_t *last = &self->name.at[self->name.used - 1];
    (*last)++; /* a name ends with 0 0 */
    leveldb.iter_seek(at, (char *)self->name.at, self->name.used);
    (*last)--;
}

/* Goes to the newest version of the present key that this revision can see. Returns 0 without memory. */
static int seek_version(SnapshotScanner *self, void *at) {
    size_t used = self->name.used;
    uint8_t *place = extend(&self->name, PLACE_BYTES);
    if (!place) return 0;
    put_place(place, ~(uint64_t)self->revision, 0);
    leveldb.iter_seek(at, (char *)self->name.at, self->name.used);
    self->name.used = used;
    return 1;
}

/* Takes the next key with the versions of it that are needed, which may be none. */
static outcome take_key(SnapshotScanner *self, void *at) {
    size_t bytes;
    const char *entry = leveldb.iter_valid(at) ? leveldb.iter_key(at, &bytes) : NULL;
    if (!entry || !bytes || *entry != 'k') {
        self->is_over = 1;
        return RIGHT;
    }
    if (bytes < 3 + PLACE_BYTES) return DAMAGED;
    self->name.used = 0;
    uint8_t *name = extend(&self->name, bytes - PLACE_BYTES);
    if (!name) return NO_MEMORY;
    memcpy(name, entry, bytes - PLACE_BYTES);

    const uint8_t *record;
    int is_sought = 0;
    while ((record = same_key(self, at))) {
        const uint8_t *place = record + self->name.used;
        if ((int64_t)~big64(place) > self->revision) {
            if (is_sought++) return DAMAGED;
            if (!seek_version(self, at)) return NO_MEMORY;
            continue;
        }
        const uint8_t *head = (const uint8_t *)leveldb.iter_value(at, &bytes);
        if (bytes != HEAD_BYTES) return DAMAGED;
        if (!add_version(self, place, head)) return NO_MEMORY;
        leveldb.iter_next(at);
        const version *last = &self->versions[self->count - 1];
        int64_t main = (int64_t)last->main;
        if (main > self->compacted) continue;
        if (!last->is_value && main < self->compacted) self->count--;
        if (same_key(self, at)) seek_next(self, at); /* no reader can see older ones */
        break;
    }
    return RIGHT;
}

/* Opens an iterator behind the present key. */
static void *go_on(SnapshotScanner *self, stopwatch *timed) {
    void *at = leveldb.create_iterator(self->keys->db, self->keys->reads);
    if (self->name.used) seek_next(self, at);
    else leveldb.iter_seek(at, "k", 1);
    has_looked(timed);
    return at;
}

/* --- sections */

/* Writes the key of a name "k", in which each NUL is 0 255. Returns its end. */
static uint8_t *put_key(uint8_t *to, const text *name) {
    const uint8_t *at = name->at + 1, *end = name->at + name->used - 2;
    for (; at < end; at += *at ? 1 : 2) *to++ = *at;
    return to;
}

/* Appends one version of the present key. `record` is that of its value; NULL: it is a deletion. */
static outcome put_version(const SnapshotScanner *self, const version *each, text *section, const uint8_t *record, size_t bytes) {
    size_t used = section->used;
    uint8_t *to = extend(section, VERSION_BYTES + self->name.used + bytes);
    if (!to) return NO_MEMORY;
    uint8_t *end = put_key(to + KEY_SIZE_BYTES, &self->name);
    size_t key_bytes = (size_t)(end - to) - KEY_SIZE_BYTES, value_bytes = 0;
    if (record) {
        if (bytes < RECORD_BYTES + key_bytes || big16(record + KEY_SIZE_AT) != key_bytes ||
            memcmp(record + RECORD_BYTES, to + KEY_SIZE_BYTES, key_bytes))
            return DAMAGED; /* it is another key's */
        value_bytes = bytes - RECORD_BYTES - key_bytes;
    }
    put_big16(to, (uint16_t)key_bytes);
    to = put_place(end, each->main, each->sub);
    memcpy(to, each->fields, sizeof each->fields);
    to += sizeof each->fields;
    *to = (uint8_t)each->is_value;
    put_big32(to + 1, (uint32_t)value_bytes);
    if (record) memcpy(to + 5, record + RECORD_BYTES + key_bytes, value_bytes);
    section->used = used + VERSION_BYTES + key_bytes + value_bytes;
    return RIGHT;
}

static outcome read_version(const SnapshotScanner *self, const version *each, text *section, stopwatch *timed, char **error) {
    if (!each->is_value) return put_version(self, each, section, NULL, 0);
    uint8_t place[1 + PLACE_BYTES] = {'r'};
    put_place(place + 1, each->main, each->sub);
    size_t bytes;
    char *record = leveldb.get(self->values->db, self->values->reads, (char *)place, sizeof place, &bytes, error);
    has_looked(timed);
    if (*error) return FAILED;
    outcome found = record ? put_version(self, each, section, (uint8_t *)record, bytes) : DAMAGED;
    if (record) leveldb.free(record);
    return found;
}

static PyObject *next_section(PyObject *given) {
    SnapshotScanner *self = (SnapshotScanner *)given;
    if (!is_open(self->keys) || !is_open(self->values)) return NULL;
    text section = {NULL, 0, 0};
    size_t count = 0;
    char *error = NULL;
    void *at = NULL;
    outcome found = RIGHT;
    stopwatch timed;
    Py_BEGIN_ALLOW_THREADS;
    timed = begin_looking();
    while (found == RIGHT && !self->is_over && section.used < self->most)
        if (self->count) {
            found = read_version(self, &self->versions[--self->count], &section, &timed, &error);
            count++;
        } else {
            if (!at) at = go_on(self, &timed);
            found = take_key(self, at);
        }
    found = end_reading(at, found, &error);
    Py_END_ALLOW_THREADS;
    note_pace(self->values, &timed);
    PyObject *made = NULL;
    if (is_right(found, error) && count)
        made = Py_BuildValue("(Nn)", bytes_or_none(section.at, section.used), (Py_ssize_t)count);
    free(section.at);
    return made;
}

/* --- places */

/* Moves the versions of the present key to the places. Returns 0 without memory. */
static int put_places(SnapshotScanner *self, text *mains, text *subs, text *flags) {
    for (size_t n = 0; n < self->count; n++) {
        const version *each = &self->versions[n];
        uint8_t *main = extend(mains, sizeof each->main), *sub = extend(subs, sizeof each->sub), *flag = extend(flags, 1);
        if (!main || !sub || !flag) return 0;
        put_own64(main, each->main);
        put_own32(sub, each->sub);
        *flag = (uint8_t)((each->is_value ? 0 : IS_DELETION) | (n ? 0 : IS_NEWEST));
    }
    self->count = 0;
    return 1;
}

static PyObject *next_places(PyObject *given) {
    SnapshotScanner *self = (SnapshotScanner *)given;
    if (!is_open(self->keys)) return NULL;
    text mains = {NULL, 0, 0}, subs = mains, flags = mains;
    char *error = NULL;
    void *at = NULL;
    outcome found = RIGHT;
    stopwatch timed;
    Py_BEGIN_ALLOW_THREADS;
    timed = begin_looking();
    while (found == RIGHT && !self->is_over && flags.used < self->most) {
        if (!at) at = go_on(self, &timed);
        found = take_key(self, at);
        if (found == RIGHT && !put_places(self, &mains, &subs, &flags)) found = NO_MEMORY;
    }
    found = end_reading(at, found, &error);
    Py_END_ALLOW_THREADS;
    note_pace(self->keys, &timed);
    PyObject *made = NULL;
    if (is_right(found, error) && flags.used)
        made = Py_BuildValue("(NNN)", bytes_or_none(mains.at, mains.used), bytes_or_none(subs.at, subs.used),
                             bytes_or_none(flags.at, flags.used));
    free(mains.at);
    free(subs.at);
    free(flags.at);
    return made;
}

/* --- the types */

static void dealloc(PyObject *given) {
    SnapshotScanner *self = (SnapshotScanner *)given;
    free(self->name.at);
    free(self->versions);
    Py_XDECREF((PyObject *)self->keys);
    Py_XDECREF((PyObject *)self->values);
    free_object(given);
}

static PyObject *new(PyTypeObject *type, PyObject *given, PyObject *names) {
    PyObject *keys, *values;
    long long compacted, revision;
    Py_ssize_t most;
    static char *known[] = {"", "", "compacted", "revision", "limit", NULL};
    if (!PyArg_ParseTupleAndKeywords(given, names, "OO$LLn", known, &keys, &values, &compacted, &revision, &most))
        return NULL;
    if (!is_ordered(keys) || !is_ordered(values) || most < 1) {
        PyErr_SetString(PyExc_TypeError, "two databases and a number are expected");
        return NULL;
    }
    SnapshotScanner *self = make_object(type);
    if (!self) return NULL;
    self->keys = (NativeLevelDb *)Py_NewRef(keys);
    self->values = (NativeLevelDb *)Py_NewRef(values);
    self->compacted = compacted;
    self->revision = revision;
    self->most = (size_t)most;
    return (PyObject *)self;
}

#define SLOTS(next)                                                                                                    \
    {{Py_tp_new, new},                                                                                                 \
     {Py_tp_dealloc, dealloc},                                                                                         \
     {Py_tp_iter, PyObject_SelfIter},                                                                                  \
     {Py_tp_iternext, next},                                                                                           \
     {0, NULL}}
static PyType_Slot kept_slots[] = SLOTS(next_section), places_slots[] = SLOTS(next_places);

PyType_Spec kept_spec = {"rocinante.native._compiled.SnapshotScanner", sizeof(SnapshotScanner), 0, Py_TPFLAGS_DEFAULT, kept_slots};
PyType_Spec places_spec = {"rocinante.native._compiled.PositionScanner", sizeof(SnapshotScanner), 0, Py_TPFLAGS_DEFAULT, places_slots};
