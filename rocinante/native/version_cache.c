/* The type `NativeVersionCache`: what is known of the newest version of many keys, in a bounded part of the memory.

   A hash table in many small parts. Each of them grows by itself, so that no call takes long. When a part may not grow
   any more, the oldest of some versions makes room. A key is known by 96 bits of a hash with a secret, so that nobody
   can make two keys that are taken for one. */
#include "glue.h"

enum {
    SMALL_BITS = 20, /* of the number of a version, and of its place in a revision; revisions have the other 44 bits */
    PARTS = 4096,
    FIRST_ENTRIES = 7,  /* of a part */
    LOOKED_AT = 8, /* entries of which the oldest makes room */
    SECRET_BYTES = 16,
};

typedef struct __attribute__((packed)) {
    uint64_t tag;    /* 0: nothing is here */
    uint64_t main;   /* revision, then number of the version; 0: the key may exist, but nothing else is known */
    uint64_t create; /* revision of the creation, then place of the change in its revision */
    uint32_t home;   /* the last bits are the number of the part, the first ones say where the entry belongs in it */
} entry;

/* An entry is where it belongs, or behind that with no free one between. */
typedef struct {
    entry *entries;
    uint32_t size, count;
} part;

typedef struct {
    PyObject_HEAD
    part *parts;
    uint32_t size_max; /* of a part */
    int has_all;       /* whether a key that is not here does not exist */
    int has_forgotten; /* whether a key that existed may be missing, though it was noted or learned */
    uint64_t secret[2];
    PyObject *version, *unread;
} NativeVersionCache;

/* --- the hash: SipHash-2-4 with 128 bits */

static inline uint64_t turned(uint64_t value, int bits) { return value << bits | value >> (64 - bits); }

static inline void mix(uint64_t *v, int rounds) {
    while (rounds--) {
        v[0] += v[1], v[2] += v[3];
        v[1] = turned(v[1], 13) ^ v[0], v[3] = turned(v[3], 16) ^ v[2];
        v[0] = turned(v[0], 32) + v[3], v[2] += v[1];
        v[1] = turned(v[1], 17) ^ v[2], v[3] = turned(v[3], 21) ^ v[0];
        v[2] = turned(v[2], 32);
    }
}

typedef struct {
    uint64_t tag;
    uint32_t home;
} place;

static place place_of(const NativeVersionCache *self, const char *key, size_t bytes) {
    uint64_t k0 = self->secret[0], k1 = self->secret[1], word;
    uint64_t v[4] = {k0 ^ 0x736f6d6570736575, k1 ^ 0x646f72616e646f83, k0 ^ 0x6c7967656e657261, k1 ^ 0x7465646279746573};
    size_t left = bytes;
    for (; left >= sizeof word; left -= sizeof word, key += sizeof word) {
        memcpy(&word, key, sizeof word);
        v[3] ^= word;
        mix(v, 2);
        v[0] ^= word;
    }
    word = 0;
    memcpy(&word, key, left);
    word |= (uint64_t)bytes << 56;
    v[3] ^= word;
    mix(v, 2);
    v[0] ^= word;
    v[2] ^= 0xee;
    mix(v, 4);
    uint64_t tag = v[0] ^ v[1] ^ v[2] ^ v[3];
    v[1] ^= 0xdd;
    mix(v, 4);
    return (place){tag ? tag : 1, (uint32_t)(v[0] ^ v[1] ^ v[2] ^ v[3])};
}

/* --- the table */

static uint32_t begin_of(const part *in, uint32_t home) { return (uint32_t)((uint64_t)home * in->size >> 32); }

static uint32_t behind(const part *in, uint32_t at) { return at + 1 < in->size ? at + 1 : 0; }

/* The entry of a key, or the free one where it would be. */
static uint32_t find(const part *in, place wanted) {
    uint32_t at = begin_of(in, wanted.home);
    while (in->entries[at].tag && (in->entries[at].tag != wanted.tag || in->entries[at].home != wanted.home))
        at = behind(in, at);
    return at;
}

/* Returns 0 without memory: the part stays as it is then. */
static int grow(part *grown, uint32_t size_max) {
    uint32_t size = grown->size ? grown->size + grown->size / 4 + 1 : FIRST_ENTRIES;
    part new = {NULL, size < size_max ? size : size_max, grown->count};
    if (!(new.entries = PyMem_Calloc(new.size, sizeof(entry)))) return 0;
    for (uint32_t n = 0; n < grown->size; n++) {
        const entry *each = &grown->entries[n];
        if (each->tag) new.entries[find(&new, (place){each->tag, each->home})] = *each;
    }
    PyMem_Free(grown->entries);
    *grown = new;
    return 1;
}

static void drop_entry(part *in, uint32_t at) {
    for (uint32_t next = behind(in, at); in->entries[next].tag; next = behind(in, next)) {
        uint32_t begin = begin_of(in, in->entries[next].home);
        uint32_t way = next >= begin ? next - begin : next + in->size - begin;
        uint32_t to_gap = next >= at ? next - at : next + in->size - at;
        if (way < to_gap) continue;
        in->entries[at] = in->entries[next];
        at = next;
    }
    in->entries[at].tag = 0;
    in->count--;
}

/* Drops the oldest of the entries where this one belongs. */
static void drop_oldest(part *in, uint32_t home) {
    uint32_t oldest = begin_of(in, home), at = oldest;
    while (!in->entries[oldest].tag) oldest = at = behind(in, at);
    for (int n = 0; n < LOOKED_AT && in->entries[at].tag; n++, at = behind(in, at))
        if (in->entries[at].main < in->entries[oldest].main) oldest = at;
    drop_entry(in, oldest);
}

/* Returns 0 if there is no room for another entry, and none to be had. */
static int make_room(part *in, uint32_t size_max) {
    return in->count + 1 < in->size - in->size / 8 || (in->size < size_max && grow(in, size_max));
}

/* The entry of a key; NULL: it has none. */
static entry *entry_of(const part *in, place wanted) {
    entry *found = in->size ? &in->entries[find(in, wanted)] : NULL;
    return found && found->tag ? found : NULL;
}

static void keep(NativeVersionCache *self, place given, uint64_t main, uint64_t create) {
    part *in = &self->parts[given.home % PARTS];
    entry *its = entry_of(in, given);
    if (!its) {
        if (!make_room(in, self->size_max)) {
            self->has_all = 0;
            self->has_forgotten = 1;
            if (!in->size) return;
            drop_oldest(in, given.home);
        }
        in->count++;
        its = &in->entries[find(in, given)];
    }
    *its = (entry){given.tag, main, create, given.home};
}

static void drop(NativeVersionCache *self, place gone) {
    part *in = &self->parts[gone.home % PARTS];
    uint32_t at = in->size ? find(in, gone) : 0;
    if (in->size && in->entries[at].tag) drop_entry(in, at);
}

/* --- Python's side */

/* The fields of a version, as the table has them. Returns 0 with an exception. */
static int read_version(PyObject *given, uint64_t *main, uint64_t *create) {
    uint64_t fields[6];
    if (!PyTuple_Check(given) || PyTuple_Size(given) != 6) {
        PyErr_SetString(PyExc_TypeError, "a version is a tuple of 6 items");
        return 0;
    }
    for (int n = 0; n < 6; n++) fields[n] = n == 4 ? 0 : PyLong_AsUnsignedLongLongMask(PyTuple_GetItem(given, n));
    if (PyErr_Occurred()) return 0;
    int fits = !(fields[0] >> (64 - SMALL_BITS) || fields[2] >> (64 - SMALL_BITS) || fields[1] >> SMALL_BITS ||
                 fields[3] >> SMALL_BITS || fields[5]);
    *main = fits ? fields[0] << SMALL_BITS | fields[3] : 0;
    *create = fits ? fields[2] << SMALL_BITS | fields[1] : 0;
    return 1;
}

static int find_place(const NativeVersionCache *self, PyObject *key, place *found) {
    char *at;
    Py_ssize_t bytes;
    if (PyBytes_AsStringAndSize(key, &at, &bytes) < 0) return 0;
    *found = place_of(self, at, (size_t)bytes);
    return 1;
}

/* Notes pairs of a key and its newest version. `are_old`: only those of keys that are not known yet, while there is room.
   Returns whether there was; -1 with an exception. */
static int take(NativeVersionCache *self, PyObject *pairs, int are_old) {
    PyObject *all = PySequence_Tuple(pairs);
    int done = all != NULL, has_room = 1;
    for (Py_ssize_t n = 0, count = done ? PyTuple_Size(all) : 0; done && n < count; n++) {
        PyObject *pair = PyTuple_GetItem(all, n);
        uint64_t main = 0, create = 0;
        place at;
        if (!PyTuple_Check(pair) || PyTuple_Size(pair) < 2) {
            PyErr_SetString(PyExc_TypeError, "a pair is a tuple of 2 items or more");
            done = 0;
            break;
        }
        PyObject *version = PyTuple_GetItem(pair, 1);
        int exists = !Py_IsNone(version);
        done = find_place(self, PyTuple_GetItem(pair, 0), &at) && (!exists || read_version(version, &main, &create));
        if (!done) break;
        exists = exists && !Py_IsNone(PyTuple_GetItem(version, 4));
        if (are_old) {
            part *in = &self->parts[at.home % PARTS];
            if (!exists || entry_of(in, at)) continue;
            if (!(has_room = make_room(in, self->size_max))) break;
        }
        if (exists)
            keep(self, at, main, create);
        else
            drop(self, at);
    }
    Py_XDECREF(all);
    return done ? has_room : -1;
}

static PyObject *note(PyObject *self, PyObject *pairs) {
    return take((NativeVersionCache *)self, pairs, 0) < 0 ? NULL : Py_NewRef(Py_None);
}

static PyObject *learn(PyObject *self, PyObject *pairs) {
    int has_room = take((NativeVersionCache *)self, pairs, 1);
    return has_room < 0 ? NULL : PyBool_FromLong(has_room);
}

static PyObject *learned_all(PyObject *given, PyObject *nothing) {
    NativeVersionCache *self = (NativeVersionCache *)given;
    (void)nothing;
    self->has_all = !self->has_forgotten;
    return Py_NewRef(Py_None);
}

static PyObject *doubt(PyObject *given, PyObject *keys) {
    NativeVersionCache *self = (NativeVersionCache *)given;
    PyObject *all = PySequence_Tuple(keys);
    int done = all != NULL;
    for (Py_ssize_t n = 0, count = done ? PyTuple_Size(all) : 0; done && n < count; n++) {
        place at;
        done = find_place(self, PyTuple_GetItem(all, n), &at);
        if (done) keep(self, at, 0, 0);
    }
    Py_XDECREF(all);
    return done ? Py_NewRef(Py_None) : NULL;
}

static PyObject *make_version(const NativeVersionCache *self, const entry *known) {
    const uint64_t small = (UINT64_C(1) << SMALL_BITS) - 1, main = known->main, create = known->create;
    PyObject *fields = Py_BuildValue(
        "((KKKKOi))", main >> SMALL_BITS, create & small, create >> SMALL_BITS, main & small, self->unread, 0);
    if (!fields) return NULL;
    newfunc make = (newfunc)PyType_GetSlot(&PyTuple_Type, Py_tp_new);
    PyObject *made = make((PyTypeObject *)self->version, fields, NULL);
    Py_DECREF(fields);
    return made;
}

static PyObject *look_up(PyObject *given, PyObject *keys) {
    const NativeVersionCache *self = (NativeVersionCache *)given;
    PyObject *all = PySequence_Tuple(keys), *found = all ? PyList_New(PyTuple_Size(all)) : NULL;
    PyObject *unknown = PyList_New(0), *result = NULL;
    int done = found && unknown;
    for (Py_ssize_t n = 0, count = done ? PyTuple_Size(all) : 0; done && n < count; n++) {
        place wanted;
        if (!(done = find_place(self, PyTuple_GetItem(all, n), &wanted))) break;
        const part *in = &self->parts[wanted.home % PARTS];
        entry known = in->size ? in->entries[find(in, wanted)] : (entry){0, 0, 0, 0};
        PyObject *version = known.tag && known.main ? make_version(self, &known) : Py_NewRef(Py_None);
        done = version && PyList_SetItem(found, n, version) == 0;
        if (!done || (known.tag ? known.main != 0 : self->has_all)) continue;
        PyObject *number = PyLong_FromSsize_t(n);
        done = number && PyList_Append(unknown, number) == 0;
        Py_XDECREF(number);
    }
    if (done) result = PyTuple_Pack(2, found, unknown);
    Py_XDECREF(all);
    Py_XDECREF(found);
    Py_XDECREF(unknown);
    return result;
}

static void dealloc(PyObject *given) {
    NativeVersionCache *self = (NativeVersionCache *)given;
    for (int n = 0; self->parts && n < PARTS; n++) PyMem_Free(self->parts[n].entries);
    PyMem_Free(self->parts);
    Py_XDECREF(self->version);
    Py_XDECREF(self->unread);
    free_object(given);
}

static PyObject *new(PyTypeObject *type, PyObject *given, PyObject *names) {
    Py_ssize_t bytes_max;
    PyObject *secret, *version, *unread;
    int has_all;
    static char *known[] = {"bytes_max", "secret", "version", "unread", "is_complete", NULL};
    if (!PyArg_ParseTupleAndKeywords(given, names, "nSOOp", known, &bytes_max, &secret, &version, &unread, &has_all))
        return NULL;
    if (PyBytes_Size(secret) != SECRET_BYTES || !PyType_Check(version) ||
        !PyType_IsSubtype((PyTypeObject *)version, &PyTuple_Type)) {
        PyErr_SetString(PyExc_ValueError, "a secret of 16 bytes and a class of tuples are expected");
        return NULL;
    }
    NativeVersionCache *self = make_object(type);
    if (!self) return NULL;
    size_t entries_max = (bytes_max > 0 ? (size_t)bytes_max : 0) / sizeof(entry) / PARTS;
    self->size_max = entries_max < FIRST_ENTRIES ? FIRST_ENTRIES : entries_max < 1 << 24 ? (uint32_t)entries_max : 1 << 24;
    memcpy(self->secret, PyBytes_AsString(secret), SECRET_BYTES);
    self->version = Py_NewRef(version);
    self->unread = Py_NewRef(unread);
    self->has_all = has_all;
    if ((self->parts = PyMem_Calloc(PARTS, sizeof(part)))) return (PyObject *)self;
    Py_DECREF(self);
    return PyErr_NoMemory();
}

static PyMethodDef methods[] = {
    {"lookup", look_up, METH_O, NULL},
    {"update", note, METH_O, NULL},
    {"preload", learn, METH_O, NULL},
    {"mark_complete", learned_all, METH_NOARGS, NULL},
    {"invalidate", doubt, METH_O, NULL},
    {NULL, NULL, 0, NULL}};

static PyType_Slot slots[] = {{Py_tp_new, new}, {Py_tp_dealloc, dealloc}, {Py_tp_methods, methods}, {0, NULL}};

PyType_Spec heads_spec = {"rocinante.native._compiled.NativeVersionCache", sizeof(NativeVersionCache), 0, Py_TPFLAGS_DEFAULT, slots};
