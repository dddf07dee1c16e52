/* The `NativeVersionCache` type: a memory-bounded cache of the newest version of each key.

   The hash table is divided into many small shards that grow independently, so that no call takes long. When a shard
   reaches its maximum size, the oldest of a few sampled entries is evicted. Keys are not stored: each is identified by
   96 bits of a keyed hash, so that an attacker cannot construct two keys that collide. */
#include "glue.h"

enum {
    LOW_BITS = 20, /* for a version number or a sub revision; a revision gets the other 44 bits of the word */
    SHARDS = 4096,
    INITIAL_ENTRIES = 7, /* per shard */
    EVICTION_SAMPLE = 8, /* entries examined to choose one for eviction */
    SECRET_BYTES = 16,
};

typedef struct __attribute__((packed)) {
    uint64_t tag;         /* 0: the slot is empty */
    uint64_t mod_word;    /* mod revision and version number; 0: the key may exist, but its version is unknown */
    uint64_t create_word; /* create revision, and sub revision of the last change */
    uint32_t home;        /* the low bits select the shard, and the high bits the home slot in it */
} cache_entry;

/* Uses linear probing: an entry is in its home slot, or after it with no empty slot in between. */
typedef struct {
    cache_entry *entries;
    uint32_t size, count;
} cache_shard;

typedef struct {
    PyObject_HEAD
    cache_shard *shards;
    uint32_t shard_size_max; /* in entries */
    int is_complete;         /* whether a cache miss proves that the key does not exist */
    int has_evicted;         /* whether a key that was stored may have been dropped for lack of space */
    uint64_t secret[2];
    PyObject *version_type, *placeholder;
} NativeVersionCache;

/* --- hashing: SipHash-2-4 with 128-bit output */

static inline uint64_t rotate_left(uint64_t value, int bits) { return value << bits | value >> (64 - bits); }

static inline void sip_rounds(uint64_t *v, int rounds) {
    while (rounds--) {
        v[0] += v[1], v[2] += v[3];
        v[1] = rotate_left(v[1], 13) ^ v[0], v[3] = rotate_left(v[3], 16) ^ v[2];
        v[0] = rotate_left(v[0], 32) + v[3], v[2] += v[1];
        v[1] = rotate_left(v[1], 17) ^ v[2], v[3] = rotate_left(v[3], 21) ^ v[0];
        v[2] = rotate_left(v[2], 32);
    }
}

typedef struct {
    uint64_t tag;
    uint32_t home;
} fingerprint;

static fingerprint hash_key(const NativeVersionCache *self, const char *key, size_t size) {
    uint64_t k0 = self->secret[0], k1 = self->secret[1], word;
    uint64_t v[4] = {
        k0 ^ 0x736f6d6570736575, k1 ^ 0x646f72616e646f83, k0 ^ 0x6c7967656e657261, k1 ^ 0x7465646279746573};
    size_t remaining = size;
    for (; remaining >= sizeof word; remaining -= sizeof word, key += sizeof word) {
        memcpy(&word, key, sizeof word);
        v[3] ^= word;
        sip_rounds(v, 2);
        v[0] ^= word;
    }
    word = 0;
    memcpy(&word, key, remaining);
    word |= (uint64_t)size << 56;
    v[3] ^= word;
    sip_rounds(v, 2);
    v[0] ^= word;
    v[2] ^= 0xee;
    sip_rounds(v, 4);
    uint64_t tag = v[0] ^ v[1] ^ v[2] ^ v[3];
    v[1] ^= 0xdd;
    sip_rounds(v, 4);
    return (fingerprint){tag ? tag : 1, (uint32_t)(v[0] ^ v[1] ^ v[2] ^ v[3])};
}

/* --- hash table */

static uint32_t home_slot(const cache_shard *shard, uint32_t home) {
    return (uint32_t)((uint64_t)home * shard->size >> 32);
}

static uint32_t next_slot(const cache_shard *shard, uint32_t slot) { return slot + 1 < shard->size ? slot + 1 : 0; }

/* Returns the slot of a key's entry, or the empty slot where it would be inserted. */
static uint32_t find_slot(const cache_shard *shard, fingerprint hash) {
    uint32_t slot = home_slot(shard, hash.home);
    while (shard->entries[slot].tag && (shard->entries[slot].tag != hash.tag || shard->entries[slot].home != hash.home))
        slot = next_slot(shard, slot);
    return slot;
}

/* Grows a shard by a quarter, up to `size_max`. Returns 0 and leaves it unchanged if out of memory. */
static int grow(cache_shard *shard, uint32_t size_max) {
    uint32_t size = shard->size ? shard->size + shard->size / 4 + 1 : INITIAL_ENTRIES;
    cache_shard resized = {NULL, size < size_max ? size : size_max, shard->count};
    if (!(resized.entries = PyMem_Calloc(resized.size, sizeof(cache_entry)))) return 0;
    for (uint32_t i = 0; i < shard->size; i++) {
        const cache_entry *entry = &shard->entries[i];
        if (entry->tag) resized.entries[find_slot(&resized, (fingerprint){entry->tag, entry->home})] = *entry;
    }
    PyMem_Free(shard->entries);
    *shard = resized;
    return 1;
}

/* Removes an entry by backward-shift deletion. */
static void remove_slot(cache_shard *shard, uint32_t gap) {
    for (uint32_t next = next_slot(shard, gap); shard->entries[next].tag; next = next_slot(shard, next)) {
        uint32_t home = home_slot(shard, shard->entries[next].home);
        uint32_t probe_distance = next >= home ? next - home : next + shard->size - home;
        uint32_t gap_distance = next >= gap ? next - gap : next + shard->size - gap;
        if (probe_distance < gap_distance) continue;
        shard->entries[gap] = shard->entries[next];
        gap = next;
    }
    shard->entries[gap].tag = 0;
    shard->count--;
}

/* Evicts the oldest of the entries at and after a home slot. */
static void evict_oldest(cache_shard *shard, uint32_t home) {
    uint32_t oldest = home_slot(shard, home), slot = oldest;
    while (!shard->entries[oldest].tag) oldest = slot = next_slot(shard, slot);
    for (int i = 0; i < EVICTION_SAMPLE && shard->entries[slot].tag; i++, slot = next_slot(shard, slot))
        if (shard->entries[slot].mod_word < shard->entries[oldest].mod_word) oldest = slot;
    remove_slot(shard, oldest);
}

/* Ensures capacity for one more entry. Returns 0 if the shard is full and cannot grow. */
static int reserve_entry(cache_shard *shard, uint32_t size_max) {
    return shard->count + 1 < shard->size - shard->size / 8 || (shard->size < size_max && grow(shard, size_max));
}

/* Returns the entry of a key, or NULL if it has none. */
static cache_entry *find_entry(const cache_shard *shard, fingerprint hash) {
    cache_entry *entry = shard->size ? &shard->entries[find_slot(shard, hash)] : NULL;
    return entry && entry->tag ? entry : NULL;
}

static void cache_put(NativeVersionCache *self, fingerprint hash, uint64_t mod_word, uint64_t create_word) {
    cache_shard *shard = &self->shards[hash.home % SHARDS];
    cache_entry *entry = find_entry(shard, hash);
    if (!entry) {
        if (!reserve_entry(shard, self->shard_size_max)) {
            self->is_complete = 0;
            self->has_evicted = 1;
            if (!shard->size) return;
            evict_oldest(shard, hash.home);
        }
        shard->count++;
        entry = &shard->entries[find_slot(shard, hash)];
    }
    *entry = (cache_entry){hash.tag, mod_word, create_word, hash.home};
}

static void cache_remove(NativeVersionCache *self, fingerprint hash) {
    cache_shard *shard = &self->shards[hash.home % SHARDS];
    uint32_t slot = shard->size ? find_slot(shard, hash) : 0;
    if (shard->size && shard->entries[slot].tag) remove_slot(shard, slot);
}

/* --- Python bindings */

/* Packs a `Version` into the two words of an entry. Both are 0 (unknown) if it has a lease or a field is too large.
   Returns 0 with an exception set on failure. */
static int pack_version(PyObject *obj, uint64_t *mod_word, uint64_t *create_word) {
    uint64_t fields[6];
    if (!PyTuple_Check(obj) || PyTuple_Size(obj) != 6) {
        PyErr_SetString(PyExc_TypeError, "version must be a tuple of 6 items");
        return 0;
    }
    for (int i = 0; i < 6; i++) fields[i] = i == 4 ? 0 : PyLong_AsUnsignedLongLongMask(PyTuple_GetItem(obj, i));
    if (PyErr_Occurred()) return 0;
    int fits = !(fields[0] >> (64 - LOW_BITS) || fields[2] >> (64 - LOW_BITS) || fields[1] >> LOW_BITS ||
                 fields[3] >> LOW_BITS || fields[5]);
    *mod_word = fits ? fields[0] << LOW_BITS | fields[3] : 0;
    *create_word = fits ? fields[2] << LOW_BITS | fields[1] : 0;
    return 1;
}

static int hash_key_object(const NativeVersionCache *self, PyObject *key, fingerprint *out) {
    char *data;
    Py_ssize_t size;
    if (PyBytes_AsStringAndSize(key, &data, &size) < 0) return 0;
    *out = hash_key(self, data, (size_t)size);
    return 1;
}

/* Stores (key, newest version) pairs. With `is_preload`, stores only keys that are not cached yet, and stops instead of
   evicting. Returns 0 if it stopped, 1 otherwise, or -1 with an exception set. */
static int store_versions(NativeVersionCache *self, PyObject *pairs, int is_preload) {
    PyObject *tuple = PySequence_Tuple(pairs);
    int ok = tuple != NULL, has_capacity = 1;
    for (Py_ssize_t i = 0, count = ok ? PyTuple_Size(tuple) : 0; ok && i < count; i++) {
        PyObject *pair = PyTuple_GetItem(tuple, i);
        uint64_t mod_word = 0, create_word = 0;
        fingerprint hash;
        if (!PyTuple_Check(pair) || PyTuple_Size(pair) < 2) {
            PyErr_SetString(PyExc_TypeError, "pair must be a tuple of at least 2 items");
            ok = 0;
            break;
        }
        PyObject *version = PyTuple_GetItem(pair, 1);
        int exists = !Py_IsNone(version);
        ok = hash_key_object(self, PyTuple_GetItem(pair, 0), &hash) &&
             (!exists || pack_version(version, &mod_word, &create_word));
        if (!ok) break;
        exists = exists && !Py_IsNone(PyTuple_GetItem(version, 4));
        if (is_preload) {
            cache_shard *shard = &self->shards[hash.home % SHARDS];
            if (!exists || find_entry(shard, hash)) continue;
            if (!(has_capacity = reserve_entry(shard, self->shard_size_max))) break;
        }
        if (exists)
            cache_put(self, hash, mod_word, create_word);
        else
            cache_remove(self, hash);
    }
    Py_XDECREF(tuple);
    return ok ? has_capacity : -1;
}

static PyObject *update(PyObject *self, PyObject *pairs) {
    return store_versions((NativeVersionCache *)self, pairs, 0) < 0 ? NULL : Py_NewRef(Py_None);
}

static PyObject *preload(PyObject *self, PyObject *pairs) {
    int has_capacity = store_versions((NativeVersionCache *)self, pairs, 1);
    return has_capacity < 0 ? NULL : PyBool_FromLong(has_capacity);
}

static PyObject *mark_complete(PyObject *op, PyObject *unused) {
    NativeVersionCache *self = (NativeVersionCache *)op;
    (void)unused;
    self->is_complete = !self->has_evicted;
    return Py_NewRef(Py_None);
}

static PyObject *invalidate(PyObject *op, PyObject *keys) {
    NativeVersionCache *self = (NativeVersionCache *)op;
    PyObject *tuple = PySequence_Tuple(keys);
    int ok = tuple != NULL;
    for (Py_ssize_t i = 0, count = ok ? PyTuple_Size(tuple) : 0; ok && i < count; i++) {
        fingerprint hash;
        ok = hash_key_object(self, PyTuple_GetItem(tuple, i), &hash);
        if (ok) cache_put(self, hash, 0, 0);
    }
    Py_XDECREF(tuple);
    return ok ? Py_NewRef(Py_None) : NULL;
}

static PyObject *build_version(const NativeVersionCache *self, const cache_entry *entry) {
    const uint64_t low_mask = (UINT64_C(1) << LOW_BITS) - 1, mod_word = entry->mod_word,
                   create_word = entry->create_word;
    PyObject *fields = Py_BuildValue(
        "((KKKKOi))", mod_word >> LOW_BITS, create_word & low_mask, create_word >> LOW_BITS, mod_word & low_mask,
        self->placeholder, 0);
    if (!fields) return NULL;
    newfunc tuple_new = (newfunc)PyType_GetSlot(&PyTuple_Type, Py_tp_new);
    PyObject *result = tuple_new((PyTypeObject *)self->version_type, fields, NULL);
    Py_DECREF(fields);
    return result;
}

static PyObject *lookup(PyObject *op, PyObject *keys) {
    const NativeVersionCache *self = (NativeVersionCache *)op;
    PyObject *tuple = PySequence_Tuple(keys), *versions = tuple ? PyList_New(PyTuple_Size(tuple)) : NULL;
    PyObject *unknown = PyList_New(0), *result = NULL;
    int ok = versions && unknown;
    for (Py_ssize_t i = 0, count = ok ? PyTuple_Size(tuple) : 0; ok && i < count; i++) {
        fingerprint hash;
        if (!(ok = hash_key_object(self, PyTuple_GetItem(tuple, i), &hash))) break;
        const cache_shard *shard = &self->shards[hash.home % SHARDS];
        cache_entry entry = shard->size ? shard->entries[find_slot(shard, hash)] : (cache_entry){0, 0, 0, 0};
        PyObject *version = entry.tag && entry.mod_word ? build_version(self, &entry) : Py_NewRef(Py_None);
        ok = version && PyList_SetItem(versions, i, version) == 0;
        if (!ok || (entry.tag ? entry.mod_word != 0 : self->is_complete)) continue;
        PyObject *key_index = PyLong_FromSsize_t(i);
        ok = key_index && PyList_Append(unknown, key_index) == 0;
        Py_XDECREF(key_index);
    }
    if (ok) result = PyTuple_Pack(2, versions, unknown);
    Py_XDECREF(tuple);
    Py_XDECREF(versions);
    Py_XDECREF(unknown);
    return result;
}

static void dealloc(PyObject *op) {
    NativeVersionCache *self = (NativeVersionCache *)op;
    for (int i = 0; self->shards && i < SHARDS; i++) PyMem_Free(self->shards[i].entries);
    PyMem_Free(self->shards);
    Py_XDECREF(self->version_type);
    Py_XDECREF(self->placeholder);
    free_object(op);
}

static PyObject *new(PyTypeObject *type, PyObject *args, PyObject *kwargs) {
    Py_ssize_t bytes_max;
    PyObject *secret, *version_type, *placeholder;
    int is_complete;
    static char *keywords[] = {"bytes_max", "secret", "version", "unread", "is_complete", NULL};
    if (!PyArg_ParseTupleAndKeywords(args, kwargs, "nSOOp", keywords, &bytes_max, &secret, &version_type, &placeholder,
                                     &is_complete))
        return NULL;
    if (PyBytes_Size(secret) != SECRET_BYTES || !PyType_Check(version_type) ||
        !PyType_IsSubtype((PyTypeObject *)version_type, &PyTuple_Type)) {
        PyErr_SetString(PyExc_ValueError, "expected a secret of 16 bytes and a tuple subclass");
        return NULL;
    }
    NativeVersionCache *self = alloc_object(type);
    if (!self) return NULL;
    size_t entries_max = (bytes_max > 0 ? (size_t)bytes_max : 0) / sizeof(cache_entry) / SHARDS;
    self->shard_size_max = entries_max < INITIAL_ENTRIES ? INITIAL_ENTRIES
                           : entries_max < 1 << 24       ? (uint32_t)entries_max
                                                         : 1 << 24;
    memcpy(self->secret, PyBytes_AsString(secret), SECRET_BYTES);
    self->version_type = Py_NewRef(version_type);
    self->placeholder = Py_NewRef(placeholder);
    self->is_complete = is_complete;
    if ((self->shards = PyMem_Calloc(SHARDS, sizeof(cache_shard)))) return (PyObject *)self;
    Py_DECREF(self);
    return PyErr_NoMemory();
}

static PyMethodDef methods[] = {
    {"lookup", lookup, METH_O, NULL},
    {"update", update, METH_O, NULL},
    {"preload", preload, METH_O, NULL},
    {"mark_complete", mark_complete, METH_NOARGS, NULL},
    {"invalidate", invalidate, METH_O, NULL},
    {NULL, NULL, 0, NULL}};

static PyType_Slot slots[] = {{Py_tp_new, new}, {Py_tp_dealloc, dealloc}, {Py_tp_methods, methods}, {0, NULL}};

PyType_Spec version_cache_spec = {"rocinante.native._compiled.NativeVersionCache", sizeof(NativeVersionCache), 0,
                                  Py_TPFLAGS_DEFAULT, slots};
