#define _DEFAULT_SOURCE /* madvise */
#include "index.h"

#include "bytes.h"

#if defined(__linux__)
#include <sys/mman.h>
#include <unistd.h>
#ifndef MADV_POPULATE_WRITE
#define MADV_POPULATE_WRITE 23
#endif
#endif
#if defined(__SSE2__)
#include <emmintrin.h>
#endif

static const uint32_t EMPTY = 0, TOMBSTONE = UINT32_MAX; /* reserved tags */
enum {
    BLOCK_KEYS = 32, /* slightly more than the cache misses that a CPU can have in flight */
    PREFAULT_PAGES_MIN = 4,
    PREFAULT_PAGES_MAX = 32, /* 256 KiB */
};

/* --- hashing and page addressing */

/* Skews a hash so that the pages that are split first get the most keys. Approximates 2^x - 1, with the hash as a
   fraction x in [0, 1). */
static inline uint32_t skewed(uint32_t hash) {
    uint64_t slope = (hash * UINT64_C(0x14189375) >> 32) + 0x3A1CAC08;
    slope = (hash * slope >> 32) + 0xB1CAC083;
    return (uint32_t)(hash * slope >> 32);
}

static inline uint32_t tag_of(const row_index *index, const uint8_t *key) {
    uint64_t sum = 0;
    const uint64_t *secrets = index->secrets;
    for (size_t offset = 0; offset < index->key_bytes; offset += 8, secrets += 2) {
        uint64_t word = load64(key + offset);
        sum += ((word >> 32) + secrets[0]) * ((word & UINT32_MAX) + secrets[1]);
    }
    uint32_t tag = (uint32_t)(sum >> 32);
    tag ^= tag >> 16;
    tag *= 0x9E3779B1u;
    tag = skewed(tag ^ tag >> 16);
    return tag == EMPTY ? 1 : tag == TOMBSTONE ? TOMBSTONE - 1 : tag;
}

/* Returns the position of the page that the leading `bits` of a tag address. A split page keeps the tags whose next bit
   is 0. The pages for the other halves are appended after all existing pages, in split order. */
static inline uint32_t page_position(uint32_t tag, unsigned bits) {
    uint32_t prefix = (uint32_t)((UINT64_C(1) << 32 | tag) >> (32 - bits));
    return prefix >> __builtin_ctz(prefix) >> 1;
}

static inline uint32_t page_of(const row_index *index, uint32_t tag) {
    unsigned bits = (unsigned)__builtin_ctz(index->size);
    uint32_t prefix = (uint32_t)((uint64_t)tag >> (32 - bits));
    return page_position(tag, bits + (prefix < index->split));
}

/* Returns the number of a tag's bucket within its page. */
static inline uint32_t bucket_of(uint32_t tag) { return tag % PAGE_BUCKETS; }

/* Returns the number of the bucket at which probing starts. */
static inline size_t home_of(const row_index *index, uint32_t tag) {
    return (size_t)page_of(index, tag) * PAGE_BUCKETS + bucket_of(tag);
}

/* Returns a bit mask of the slots in a bucket that have this tag. */
static inline unsigned match_tag(const bucket *b, uint32_t tag) {
    const uint32_t *tags = b->tags;
#if defined(__SSE2__)
    __m128i needle = _mm_set1_epi32((int)tag);
    __m128i low = _mm_cmpeq_epi32(_mm_loadu_si128((const __m128i *)(const void *)tags), needle);
    __m128i high = _mm_cmpeq_epi32(_mm_loadu_si128((const __m128i *)(const void *)(tags + 4)), needle);
    return (unsigned)_mm_movemask_epi8(_mm_packs_epi16(_mm_packs_epi32(low, high), _mm_setzero_si128()));
#else
    unsigned mask = 0;
    for (unsigned slot = 0; slot < BUCKET_SLOTS; slot++) mask |= (unsigned)(tags[slot] == tag) << slot;
    return mask;
#endif
}

/* Loads a row number exactly once. Another process may write it concurrently, and the value that is used must be the
   one that passed the bounds check. */
static inline uint32_t load_row(const bucket *b, unsigned slot) {
    return __atomic_load_n(b->rows + slot, __ATOMIC_RELAXED);
}

static inline unsigned lowest_bit(unsigned bits) { return (unsigned)__builtin_ctz(bits); }

static inline int keys_equal(const uint8_t *key, const uint8_t *other, size_t size) {
    if (size == 16) return !((load64(key) ^ load64(other)) | (load64(key + 8) ^ load64(other + 8)));
    return !memcmp(key, other, size);
}

/* --- lookup */

typedef struct {
    bucket *bucket; /* NULL: no slot */
    unsigned slot;
} slot_ref;

/* Probes for a key, starting at bucket `home`. If the key is missing and `vacancy` is not NULL, stores the slot to
   insert it into, with a NULL bucket if the entire page is full. */
static inline slot_ref probe_from(
    const row_index *index, size_t home, const uint8_t *key, uint32_t tag, slot_ref *vacancy) {
    if (vacancy) vacancy->bucket = NULL;
    for (unsigned step = 0; step < PAGE_BUCKETS; step++) {
        bucket *b = index->buckets + home;
        home = home / PAGE_BUCKETS * PAGE_BUCKETS + (home + 1) % PAGE_BUCKETS;
        for (unsigned matches = match_tag(b, tag); matches; matches &= matches - 1) {
            uint64_t row = load_row(b, lowest_bit(matches));
            if (row < index->capacity && keys_equal(index->keys + row * index->key_bytes, key, index->key_bytes))
                return (slot_ref){b, lowest_bit(matches)};
        }
        unsigned empty = match_tag(b, EMPTY);
        if (vacancy && !vacancy->bucket) {
            unsigned vacant = empty | (index->tombstones ? match_tag(b, TOMBSTONE) : 0);
            if (vacant) *vacancy = (slot_ref){b, lowest_bit(vacant)};
        }
        if (empty) break;
    }
    return (slot_ref){NULL, 0};
}

static inline slot_ref probe(const row_index *index, const uint8_t *key, uint32_t tag, slot_ref *vacancy) {
    return probe_from(index, home_of(index, tag), key, tag, vacancy);
}

int64_t index_find_one(const row_index *index, const uint8_t *key) {
    slot_ref found = probe(index, key, tag_of(index, key), NULL);
    return found.bucket ? (int64_t)load_row(found.bucket, found.slot) : -1;
}

/* Pipelines the lookup of many keys in blocks. While one block is probed, the CPU prefetches the memory that the next
   two need. */
typedef struct {
    const row_index *index;
    const key_list *keys;
    uint32_t tags[3][BLOCK_KEYS];
    size_t homes[3][BLOCK_KEYS]; /* at prefetch time; pages may have been split since */
} prefetcher;

static size_t block_size(const prefetcher *pipeline, size_t first) {
    size_t remaining = pipeline->keys->count > first ? pipeline->keys->count - first : 0;
    return remaining < BLOCK_KEYS ? remaining : BLOCK_KEYS;
}

/* Hashes the keys of a block and prefetches their home buckets. */
static void prefetch_buckets(prefetcher *pipeline, size_t block) {
    uint32_t *tags = pipeline->tags[block % 3];
    for (size_t i = 0, first = block * BLOCK_KEYS, count = block_size(pipeline, first); i < count; i++) {
        tags[i] = tag_of(pipeline->index, key_at(pipeline->keys, first + i));
        pipeline->homes[block % 3][i] = home_of(pipeline->index, tags[i]);
        __builtin_prefetch(pipeline->index->buckets + pipeline->homes[block % 3][i], 1);
    }
}

/* Prefetches the stored keys that the keys of a block will be compared with. */
static void prefetch_keys(const prefetcher *pipeline, size_t block) {
    const uint32_t *tags = pipeline->tags[block % 3];
    const row_index *index = pipeline->index;
    for (size_t i = 0, count = block_size(pipeline, block * BLOCK_KEYS); i < count; i++) {
        const bucket *home = index->buckets + pipeline->homes[block % 3][i];
        unsigned matches = match_tag(home, tags[i]);
        uint64_t row = matches ? load_row(home, lowest_bit(matches)) : UINT64_MAX;
        if (row < index->capacity) __builtin_prefetch(index->keys + row * index->key_bytes);
    }
}

/* Advances the pipeline and returns the tags of the block that starts at key `first`. Must be called for each block in
   order. */
static const uint32_t *begin_block(prefetcher *pipeline, size_t first) {
    size_t block = first / BLOCK_KEYS;
    if (!block) {
        prefetch_buckets(pipeline, 0);
        prefetch_buckets(pipeline, 1);
        prefetch_keys(pipeline, 0);
    }
    prefetch_buckets(pipeline, block + 2);
    prefetch_keys(pipeline, block + 1);
    return pipeline->tags[block % 3];
}

size_t index_find(const row_index *index, const key_list *keys, uint8_t *rows) {
    prefetcher pipeline = {.index = index, .keys = keys};
    size_t found = 0;
    for (size_t first = 0; first < keys->count; first += BLOCK_KEYS) {
        const uint32_t *tags = begin_block(&pipeline, first);
        const size_t *homes = pipeline.homes[first / BLOCK_KEYS % 3];
        for (size_t i = 0, block_count = block_size(&pipeline, first); i < block_count; i++) {
            slot_ref hit = probe_from(index, homes[i], key_at(keys, first + i), tags[i], NULL);
            found += hit.bucket != NULL;
            store64(rows + 8 * (first + i), hit.bucket ? load_row(hit.bucket, hit.slot) : UINT64_MAX);
        }
    }
    return found;
}

/* --- page management */

/* Advises the kernel to populate the next pages in bulk, before they are written. This is only a hint. */
static void prefault_pages(row_index *index, uint32_t pages) {
#if defined(__linux__)
    if (pages <= index->prefaulted_pages || pages < PREFAULT_PAGES_MIN) return;
    uint64_t extra = pages / 8 < PREFAULT_PAGES_MIN ? PREFAULT_PAGES_MIN : pages / 8;
    uint64_t stop = pages + (extra > PREFAULT_PAGES_MAX ? PREFAULT_PAGES_MAX : extra);
    if (stop > index->pages_max) stop = index->pages_max;
    uintptr_t os_page_bytes = (uintptr_t)sysconf(_SC_PAGESIZE);
    uintptr_t first =
        (uintptr_t)(index->buckets + (size_t)index->prefaulted_pages * PAGE_BUCKETS) / os_page_bytes * os_page_bytes;
    uintptr_t last = (uintptr_t)(index->buckets + (size_t)stop * PAGE_BUCKETS) / os_page_bytes * os_page_bytes;
    if (last > first) (void)madvise((void *)first, last - first, MADV_POPULATE_WRITE);
    index->prefaulted_pages = (uint32_t)stop;
#else
    (void)index, (void)pages;
#endif
}

/* Reinserts the rows of a page and drops its tombstones. Rows whose tag has `bit` set move to `new_page`, which must be
   empty. */
static void rehash_page(row_index *index, uint32_t page, uint32_t new_page, uint32_t bit) {
    bucket old[PAGE_BUCKETS], *dst[2] = {
        index->buckets + (size_t)page * PAGE_BUCKETS, index->buckets + (size_t)new_page * PAGE_BUCKETS};
    uint8_t filled[2][PAGE_BUCKETS] = {{0}}; /* number of leading slots in use, per bucket */
    memcpy(old, dst[0], sizeof old);
    for (unsigned i = 0; i < PAGE_BUCKETS; i++) memset(dst[0][i].tags, 0, sizeof dst[0][i].tags);
    for (const bucket *b = old; b < old + PAGE_BUCKETS; b++) {
        unsigned tombstones = match_tag(b, TOMBSTONE);
        index->tombstones -= (uint64_t)__builtin_popcount(tombstones);
        for (unsigned occupied = 0xFF & ~(tombstones | match_tag(b, EMPTY)); occupied; occupied &= occupied - 1) {
            uint32_t tag = b->tags[lowest_bit(occupied)];
            unsigned side = (tag & bit) != 0, target = bucket_of(tag);
            while (filled[side][target] == BUCKET_SLOTS) target = (target + 1) % PAGE_BUCKETS;
            unsigned slot = filled[side][target]++;
            dst[side][target].tags[slot] = tag;
            dst[side][target].rows[slot] = b->rows[lowest_bit(occupied)];
        }
    }
}

/* Splits the next page in order. Returns 0 if the index already has `pages_max` pages. */
static int split_next(row_index *index) {
    unsigned bits = (unsigned)__builtin_ctz(index->size);
    uint32_t prefix = (uint32_t)((uint64_t)index->split << (32 - bits)), new_page = index->size + index->split;
    if (new_page >= index->pages_max) return 0;
    prefault_pages(index, new_page + 1);
    rehash_page(index, page_position(prefix, bits), new_page, UINT32_C(1) << (31 - bits));
    if (++index->split == index->size) {
        index->size *= 2;
        index->split = 0;
    }
    return 1;
}

/* --- insertion and removal */

/* Inserts a missing key into the slot that `probe` found for it. Returns 0 if its page is full and the index cannot
   grow. */
static inline int insert(row_index *index, const uint8_t *key, uint32_t tag, uint32_t row, slot_ref vacancy) {
    while (!vacancy.bucket) { /* the page is full: finish this round of splits, which includes it */
        for (uint32_t size = index->size; index->size == size;)
            if (!split_next(index)) return 0;
        probe(index, key, tag, &vacancy);
    }
    uint32_t *slot_tag = vacancy.bucket->tags + vacancy.slot;
    index->tombstones -= *slot_tag == TOMBSTONE;
    *slot_tag = tag;
    vacancy.bucket->rows[vacancy.slot] = row;
    index->count++;
    if (index->count > (uint64_t)PAGE_ROWS * (index->size + index->split)) (void)split_next(index);
    return 1;
}

/* Points all occurrences of a duplicate key at its final row; each was allocated a row of its own. Writes the surplus
   rows to `unused` and returns their number. */
static int64_t resolve_duplicates(const row_index *index, const key_list *keys, uint8_t *rows, uint8_t *unused) {
    int64_t duplicates = 0;
    for (size_t i = 0; i < keys->count; i++) {
        uint64_t row = (uint64_t)index_find_one(index, key_at(keys, i)), assigned = load64(rows + 8 * i);
        if (row == assigned) continue;
        store64(unused + 8 * (size_t)duplicates++, assigned);
        store64(rows + 8 * i, row);
    }
    return duplicates;
}

int64_t index_add(
    row_index *index, const key_list *keys, uint8_t *rows, const uint8_t *reused, size_t reused_count,
    uint64_t next_row, uint8_t *unused) {
    prefetcher pipeline = {.index = index, .keys = keys};
    int has_duplicates = 0;
    for (size_t first = 0; first < keys->count; first += BLOCK_KEYS) {
        const uint32_t *tags = begin_block(&pipeline, first);
        for (size_t i = 0, block_count = block_size(&pipeline, first); i < block_count; i++) {
            uint8_t *out = rows + 8 * (first + i);
            if (load64(out) != UINT64_MAX) continue;
            const uint8_t *key = key_at(keys, first + i);
            uint64_t row = next_row;
            if (reused_count) {
                row = load64(reused);
                reused += 8;
                reused_count--;
            } else {
                next_row++;
            }
            if (row >= index->capacity) return -1;
            store64(out, row);
            memcpy(index->keys + row * index->key_bytes, key, index->key_bytes);
            slot_ref vacancy, found = probe(index, key, tags[i], &vacancy);
            if (found.bucket) { /* duplicate within this batch */
                found.bucket->rows[found.slot] = (uint32_t)row;
                has_duplicates = 1;
                continue;
            }
            if (!insert(index, key, tags[i], (uint32_t)row, vacancy)) return -1;
        }
    }
    return has_duplicates ? resolve_duplicates(index, keys, rows, unused) : 0;
}

typedef struct {
    row_index *index;
    const uint8_t *states;
    const uint8_t *free_rows;
    size_t free_count, initial_free_count;
    uint64_t next_row, initial_next_row;
    int has_duplicates;
} row_allocator;

/* Looks up each key in the index and adds the missing ones. Returns 0 if the index is full. */
static int probe_or_add(row_allocator *allocator, const key_list *keys, uint8_t *rows) {
    row_index *index = allocator->index;
    prefetcher pipeline = {.index = index, .keys = keys};
    for (size_t first = 0; first < keys->count; first += BLOCK_KEYS) {
        const uint32_t *tags = begin_block(&pipeline, first);
        for (size_t i = 0, block_count = block_size(&pipeline, first); i < block_count; i++) {
            const uint8_t *key = key_at(keys, first + i);
            slot_ref vacancy, found = probe(index, key, tags[i], &vacancy);
            if (found.bucket) {
                uint64_t existing = load_row(found.bucket, found.slot);
                if (existing < allocator->initial_next_row &&
                    (allocator->free_count == allocator->initial_free_count || allocator->states[existing])) {
                    store64(rows + 8 * (first + i), existing);
                    continue;
                }
                allocator->has_duplicates = 1; /* duplicate within this batch */
            }
            uint64_t row = allocator->free_count ? load32(allocator->free_rows + 4 * --allocator->free_count)
                                                 : allocator->next_row++;
            store64(rows + 8 * (first + i), row);
            memcpy(index->keys + row * index->key_bytes, key, index->key_bytes);
            if (found.bucket)
                found.bucket->rows[found.slot] = (uint32_t)row;
            else if (!insert(index, key, tags[i], (uint32_t)row, vacancy))
                return 0;
        }
    }
    return 1;
}

/* Matches keys against consecutive rows without using the index, starting at key `first`, and returns the number of
   matches. Keys that were inserted together are usually updated together and in the same order, so the next key is
   often in the next row. A large index does not fit in any cache, so every probe that is avoided saves a cache miss. */
static size_t find_sequential(const row_allocator *allocator, const key_list *keys, size_t first, uint8_t *rows) {
    const row_index *index = allocator->index;
    size_t i = first;
    uint64_t stop = allocator->initial_next_row < index->capacity ? allocator->initial_next_row : index->capacity;
    for (uint64_t row = index->predicted_row; i < keys->count && row < stop && allocator->states[row]; i++, row++) {
        if (!keys_equal(index->keys + row * index->key_bytes, key_at(keys, i), index->key_bytes)) break;
        store64(rows + 8 * i, row);
    }
    return i - first;
}

int64_t index_find_or_add(
    row_index *index, const key_list *keys, uint8_t *rows, const uint8_t *free_rows, size_t free_count,
    uint64_t next_row, const uint8_t *states, uint8_t *unused, size_t *allocated) {
    row_allocator allocator = {index, states, free_rows, free_count, free_count, next_row, next_row, 0};
    for (size_t first = 0, run_max = BLOCK_KEYS; first < keys->count; run_max *= 4) {
        size_t sequential = find_sequential(&allocator, keys, first, rows);
        first += sequential;
        if (sequential >= BLOCK_KEYS) run_max = BLOCK_KEYS;
        key_list run = {
            key_at(keys, first), keys->stride, keys->count - first < run_max ? keys->count - first : run_max};
        if (!probe_or_add(&allocator, &run, rows + 8 * first)) return -1;
        first += run.count;
        index->predicted_row = load64(rows + 8 * (first - 1)) + 1;
    }
    *allocated = (free_count - allocator.free_count) + (size_t)(allocator.next_row - next_row);
    return allocator.has_duplicates ? resolve_duplicates(index, keys, rows, unused) : 0;
}

/* Prefetches what is needed to remove these rows: their keys, and then their buckets. */
static void prefetch_rows(const row_index *index, const uint8_t *rows, size_t count) {
    uint64_t numbers[BLOCK_KEYS];
    for (size_t i = 0; i < count; i++) {
        numbers[i] = load64(rows + 8 * i);
        if (numbers[i] < index->capacity) __builtin_prefetch(index->keys + numbers[i] * index->key_bytes);
    }
    for (size_t i = 0; i < count; i++) {
        if (numbers[i] >= index->capacity) continue;
        uint32_t tag = tag_of(index, index->keys + numbers[i] * index->key_bytes);
        __builtin_prefetch(index->buckets + home_of(index, tag), 1);
    }
}

int index_remove(row_index *index, const uint8_t *rows, size_t count) {
    for (size_t i = 0; i < count; i++) {
        if (i % BLOCK_KEYS == 0) prefetch_rows(index, rows + 8 * i, count - i < BLOCK_KEYS ? count - i : BLOCK_KEYS);
        uint64_t row = load64(rows + 8 * i);
        if (row >= index->capacity) return 0;
        const uint8_t *key = index->keys + row * index->key_bytes;
        slot_ref found = probe(index, key, tag_of(index, key), NULL);
        if (!found.bucket || found.bucket->rows[found.slot] != row) return 0;
        int is_full = !match_tag(found.bucket, EMPTY);
        found.bucket->tags[found.slot] = is_full ? TOMBSTONE : EMPTY; /* probes must continue past a full bucket */
        index->tombstones += (uint64_t)is_full;
        index->count--;
        if (++index->removals < REMOVALS_PER_SWEEP) continue;
        index->removals = 0;
        if (!index->tombstones) continue;
        if (index->sweep_page >= index->size + index->split) index->sweep_page = 0;
        rehash_page(index, index->sweep_page, 0, 0);
        index->sweep_page++;
    }
    return 1;
}
