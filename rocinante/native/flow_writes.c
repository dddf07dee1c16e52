/* Evaluates consecutive FLOW_PUT and FLOW_UPDATE commands without changing any table; see `state/flow_write_runs.py`.

   `state/flow_update.py` defines the semantics. This file handles only the common cases, and stops at the first command
   that it cannot evaluate with exactly the same result, including every invalid command. */
#include "glue.h"

#include "byte_buffer.h"
#include "bytes.h"
#include "flow_record.h"
#include "index_type.h"
#include "log_commands.h"
#include "packed.h"
#include "protobuf.h"

enum { FLOW_PUT = 16, FLOW_UPDATE = 21 };                  /* CommandKind */
enum { IF_ABSENT = 1, IF_PRESENT = 2, IF_UNASSIGNED = 4 }; /* ExistenceCondition */
enum { ROW_INLINE = 1, ROW_SUPERSEDED = 3 };               /* tables/rows.py */
enum { DEADLINE_FIELD = 1, ALL_FIELDS = 0x1FFFF };         /* FieldMask */
enum { SOURCE_DEFAULT, SOURCE_EXPLICIT, SOURCE_UNCHANGED }; /* tables/explicit_deadlines.py */
enum { OPTIONS_BYTES = 39, CONDITION_HEADER_BYTES = 6, NETWORK_BYTES = 33 };
enum { RESPONSE_RECORDS = 2, RESPONSE_APPLIED = 5, RESPONSE_PACKED = 6 }; /* UpdateFlowsResponse */
enum { PACKED_FOUND = 1, PACKED_ORIGINS = 2, PACKED_BATCH = 3 };          /* PackedFlows */
enum {
    BULK_RECORDS_MIN = 24,  /* must match state/flow_update.py */
    PUT_RECORDS_MAX = 64,   /* a larger put gains less from a run than its additional lookups cost */
    RUN_RECORDS_MAX = 1024, /* bounds the time for which the GIL is held */
    KEY_SET_BITS = 11,      /* the set of a run's keys is at most half full */
    STORES_MAX = 64,
};

typedef struct {
    const char *origin;
    Py_ssize_t origin_bytes;
    const row_index *index;
    const uint8_t *slots, *states;
    int is_imported;
    unsigned long long source_ms, local_ms; /* LinkImportState */
    buffer_set bufs;
} flow_store;

typedef struct {
    int is_update, is_renewal, has_explicit_deadlines;
    uint64_t deadline_ms, now_ms, hold_ms, node_start_ms;
    uint8_t existence;
    uint32_t fields;
    int32_t backend_port; /* -1 matches any port */
    const uint8_t *networks;
    size_t network_count;
    const uint8_t *batch;
    uint32_t count;
} flow_command;

/* The record that a read of a flow returns. `value` is NULL if there is none. */
typedef struct {
    const uint8_t *value;
    int store;
} live_record;

typedef struct {
    flow_store *stores; /* sorted by origin */
    int store_count;
    unsigned long long now_ms, hold_ms, node_start_ms;
    int is_linked, tracks_changes, neutral_renewals;
    /* The first command determines the store and layout of the whole run. */
    int target;
    const record_layout *layout;
    uint8_t header[HEADER_BYTES];
    uint32_t record_count;
    int has_shortened_deadline;
    byte_buffer written, reassigned;
    byte_buffer ordered; /* the written records whose timestamps must win over those of linked datacenters */
    uint8_t deadline_sources[RUN_RECORDS_MAX]; /* of the written records */
    uint8_t is_slot_used[1 << KEY_SET_BITS];
    uint64_t *key_hashes;
    /* The results of the current command. `found` has 1 + the store of each live record, or 0. */
    uint8_t applied[RUN_RECORDS_MAX], found[RUN_RECORDS_MAX];
    uint32_t applied_count;
    byte_buffer live;
} write_run;

/* --- commands */

static int parse_backend_condition(flow_command *command, const uint8_t *data, size_t size) {
    if (size < CONDITION_HEADER_BYTES || (size - CONDITION_HEADER_BYTES) % NETWORK_BYTES) return 0;
    int has_name = load_be16(data + 4) != 0;
    command->backend_port = (int32_t)load_be32(data);
    command->networks = data + CONDITION_HEADER_BYTES;
    command->network_count = (size - CONDITION_HEADER_BYTES) / NETWORK_BYTES;
    for (size_t i = 0; i < command->network_count; i++) {
        static const uint8_t padding[12];
        const uint8_t *network = command->networks + i * NETWORK_BYTES;
        if (network[0] == KEY_V6_BYTES) continue;
        if (network[0] != KEY_V4_BYTES || memcmp(network + 1, padding, 12) || memcmp(network + 17, padding, 12))
            return 0;
    }
    return !has_name && command->backend_port >= -1 && command->backend_port <= UINT16_MAX;
}

/* Parses the options of a FLOW_UPDATE body. Returns their size, or 0 if they are not supported. */
static size_t parse_options(flow_command *command, const uint8_t *body, size_t size) {
    if (size < OPTIONS_BYTES) return 0;
    command->deadline_ms = load_be64(body);
    if (load_be64(body + 8) > command->now_ms) command->now_ms = load_be64(body + 8);
    command->hold_ms = load_be64(body + 16);
    command->node_start_ms = load_be64(body + 24);
    command->existence = body[32];
    command->fields = load_be32(body + 33);
    size_t condition_bytes = load_be16(body + 37);
    if (command->existence > (IF_ABSENT | IF_PRESENT | IF_UNASSIGNED) || command->fields > ALL_FIELDS) return 0;
    if (condition_bytes > size - OPTIONS_BYTES) return 0;
    if (condition_bytes && !parse_backend_condition(command, body + OPTIONS_BYTES, condition_bytes)) return 0;
    return OPTIONS_BYTES + condition_bytes;
}

static int find_writable_store(const write_run *run, const uint8_t *origin, size_t origin_bytes, size_t key_bytes) {
    for (int i = 0; i < run->store_count; i++) {
        const flow_store *store = &run->stores[i];
        if (!store->is_imported && store->index->key_bytes == key_bytes &&
            (size_t)store->origin_bytes == origin_bytes && !memcmp(store->origin, origin, origin_bytes))
            return i;
    }
    return -1;
}

/* Parses a command. Returns whether it can join the run. */
static int parse_command(write_run *run, flow_command *command, long kind, const uint8_t *body, size_t size) {
    *command = (flow_command){
        .is_update = kind == FLOW_UPDATE,
        .now_ms = run->now_ms,
        .hold_ms = run->hold_ms,
        .node_start_ms = run->node_start_ms,
    };
    size_t offset = command->is_update ? parse_options(command, body, size) : 0;
    if ((!offset && kind != FLOW_PUT) || offset >= size) return 0;
    command->is_renewal = run->neutral_renewals && command->fields == DEADLINE_FIELD;
    if (command->is_renewal && command->existence & IF_ABSENT) return 0;
    /* Any other deadline sources end the run, because no origin has the length 0xff. */
    static const uint8_t all_explicit[] = {0xff, 0, 0, 0, 1, SOURCE_EXPLICIT};
    command->has_explicit_deadlines =
        size - offset > sizeof all_explicit && !memcmp(body + offset, all_explicit, sizeof all_explicit);
    if (command->has_explicit_deadlines) offset += sizeof all_explicit;
    size_t origin_bytes = body[offset++];
    if (!origin_bytes || origin_bytes > size - offset) return 0;
    command->batch = body + offset + origin_bytes;
    const record_layout *layout = fixed_parse(command->batch, size - offset - origin_bytes, &command->count);
    if (!layout || !command->count || command->count > RUN_RECORDS_MAX - run->record_count) return 0;
    if (!command->is_update && command->count > PUT_RECORDS_MAX) return 0;
    int target = find_writable_store(run, body + offset, origin_bytes, layout->key_bytes);
    if (target < 0 || (run->layout && target != run->target)) return 0;
    run->target = target;
    run->layout = layout;
    run->record_count += command->count;
    memcpy(run->header, command->batch, HEADER_BYTES);
    return 1;
}

/* --- lookups */

/* Adds a key to the run's set. Returns 0 if it may be there already. The hash is that of `_may_have_duplicates`, whose
   result selects the form of the response. */
static int add_distinct_key(write_run *run, const uint8_t *key) {
    uint64_t hash = 0;
    for (unsigned offset = 0; offset < run->layout->key_bytes; offset += 8)
        hash = (hash ^ hash >> 32 ^ __builtin_bswap64(load_be64(key + offset))) * UINT64_C(0x9E3779B97F4A7C15);
    size_t slot = hash >> (64 - KEY_SET_BITS);
    for (; run->is_slot_used[slot]; slot = (slot + 1) % sizeof run->is_slot_used)
        if (run->key_hashes[slot] == hash) return 0;
    run->is_slot_used[slot] = 1;
    run->key_hashes[slot] = hash;
    return 1;
}

/* Stores each store's value of a flow, or NULL, in `values`. Returns 0 if the flow has a variable-length value or may
   involve IPv4-mapped addresses. */
static int find_values(const write_run *run, const uint8_t *key, const uint8_t **values) {
    size_t key_bytes = run->layout->key_bytes;
    if (key_bytes == KEY_V6_BYTES && fixed_may_be_mapped(key)) return 0;
    for (int i = 0; i < run->store_count; i++) {
        const flow_store *store = &run->stores[i];
        values[i] = NULL;
        if (store->index->key_bytes == key_bytes) {
            int64_t row = index_find_one(store->index, key);
            if (row < 0 || store->states[row] == ROW_SUPERSEDED) continue;
            if (store->states[row] != ROW_INLINE) return 0;
            values[i] = store->slots + (size_t)row * run->layout->value_bytes;
        } else if (key_bytes == KEY_V4_BYTES) {
            uint8_t mapped[KEY_V6_BYTES];
            map_ipv4_key(key, mapped);
            if (index_find_one(store->index, mapped) >= 0) return 0;
        }
    }
    return 1;
}

static uint64_t subtract_saturating(uint64_t a, uint64_t b) { return a > b ? a - b : 0; }

/* Compares a value's deadline with `LinkRegistry.get_origin_time_ms`. */
static int is_expired(const flow_store *store, const flow_command *command, const uint8_t *value) {
    uint64_t deadline_ms = load_be64(value);
    if (!deadline_ms) return 0;
    if (!store->source_ms || !command->now_ms) return deadline_ms <= command->now_ms;
    uint64_t contact_ms = store->local_ms > command->node_start_ms ? store->local_ms : command->node_start_ms;
    uint64_t elapsed_ms = subtract_saturating(subtract_saturating(command->now_ms, contact_ms), command->hold_ms);
    return subtract_saturating(deadline_ms, store->source_ms) <= elapsed_ms;
}

/* Selects among a flow's values as `FlowTables.get` does. */
static live_record select_live_record(const write_run *run, const flow_command *command, const uint8_t **values) {
    live_record live = {NULL, 0};
    const uint8_t *newest = NULL;
    for (int i = 0; i < run->store_count; i++) {
        if (!values[i]) continue;
        int has_expired = is_expired(&run->stores[i], command, values[i]);
        if (has_expired && !run->is_linked) continue;
        if (!newest || get_updated_ms(values[i]) > get_updated_ms(newest)) {
            newest = values[i];
            live = (live_record){has_expired ? NULL : newest, i};
        } else if (run->neutral_renewals && !has_expired && are_copies(values[i], newest, run->layout->value_bytes)) {
            if (!live.value || get_deadline_ms(values[i]) > get_deadline_ms(live.value))
                live = (live_record){values[i], i};
        }
    }
    return live;
}

/* --- records */

static int matches_backend(const flow_command *command, const uint8_t *value, size_t value_bytes) {
    if (!(get_flags(value) & HAS_BACKEND)) return 0;
    size_t field_bytes = get_address_bytes(value_bytes);
    size_t address_bytes = get_flags(value) & BACKEND_V4 ? 4 : field_bytes;
    const uint8_t *address = value + BACKEND_OFFSET;
    if (command->backend_port >= 0 && command->backend_port != load_be16(address + field_bytes)) return 0;
    for (size_t i = 0; i < command->network_count; i++) {
        const uint8_t *network = command->networks + i * NETWORK_BYTES;
        const uint8_t *base = network + 17 - address_bytes;
        const uint8_t *mask = base + 16;
        int matches = (network[0] == KEY_V4_BYTES) == (address_bytes == 4);
        for (size_t j = 0; j < address_bytes; j++) matches &= (address[j] & mask[j]) == base[j];
        if (matches) return 1;
    }
    return 0;
}

static int meets_condition(const flow_command *command, const uint8_t *live, size_t value_bytes) {
    if (!command->is_update) return 1;
    if (!live) return (command->existence & IF_ABSENT) != 0;
    if (command->existence & IF_UNASSIGNED && !(get_flags(live) & HAS_BACKEND)) return 1;
    return command->existence & IF_PRESENT || matches_backend(command, live, value_bytes);
}

/* Resets the fields of `value` that `fields` does not select to those of `live`. */
static void keep_unselected_fields(uint32_t fields, const uint8_t *live, uint8_t *value, size_t value_bytes) {
    size_t endpoint_bytes = get_address_bytes(value_bytes) + 2;
    const struct {
        size_t offset, size;
        unsigned flags;
    } by_bit[] = {
        /* in the order of FieldMask */
        {0, 8, 0},
        {MARK_OFFSET, 4, 0},
        {STATE_OFFSET, 1, 0},
        {BACKEND_OFFSET, endpoint_bytes, HAS_BACKEND | BACKEND_V4},
        {0, 0, 0}, /* the backend name */
        {BACKEND_OFFSET + endpoint_bytes, 2 * endpoint_bytes, HAS_REPLY | REPLY_V4},
        {0, 0, 0}, /* the application data */
        {COUNTERS_OFFSET, 8, 0},
        {COUNTERS_OFFSET + 8, 8, 0},
        {COUNTERS_OFFSET + 16, 8, 0},
        {COUNTERS_OFFSET + 24, 8, 0},
        {0, 0, SEEN_REPLY},
        {0, 0, ASSURED},
        {0, 0, NAT_SRC},
        {0, 0, NAT_DST},
    };
    unsigned selected = 0;
    for (size_t bit = 0; bit < sizeof by_bit / sizeof *by_bit; bit++) {
        if (fields >> bit & 1)
            selected |= by_bit[bit].flags;
        else
            memcpy(value + by_bit[bit].offset, live + by_bit[bit].offset, by_bit[bit].size);
    }
    value[RESERVED_OFFSET] = live[RESERVED_OFFSET];
    store_be16(value + FLAGS_OFFSET, (uint16_t)((get_flags(value) & selected) | (get_flags(live) & ~selected)));
}

/* Turns the requested value of an update into the value to store. Returns 0 if the case is not supported. */
static int compute_stored_value(const flow_command *command, const uint8_t *live, uint8_t *value, size_t value_bytes) {
    if (command->deadline_ms) store_be64(value, command->deadline_ms);
    if (!live) return 1;
    if (command->is_renewal) {
        memcpy(value + UPDATED_OFFSET, live + UPDATED_OFFSET, value_bytes - UPDATED_OFFSET);
        return 1;
    }
    if (get_updated_ms(live) == UINT64_MAX) return 0;
    if (get_updated_ms(value) <= get_updated_ms(live)) store_be64(value + UPDATED_OFFSET, get_updated_ms(live) + 1);
    if (!command->fields) return 1;
    if ((get_flags(value) ^ get_flags(live)) & REVERSED) return 0;
    keep_unselected_fields(command->fields, live, value, value_bytes);
    return 1;
}

/* See `_changes_assignment` in tables/reassignments.py. */
static int changes_assignment(const uint8_t *old, const uint8_t *value, size_t value_bytes) {
    int is_shortened = get_deadline_ms(value) < get_deadline_ms(old) && get_flags(old) & HAS_BACKEND;
    return is_shortened || !have_same_backend(old, value, value_bytes);
}

static int append_record(const write_run *run, byte_buffer *records, const uint8_t *key, const uint8_t *value) {
    uint8_t *dst = byte_buffer_extend(records, (size_t)run->layout->key_bytes + run->layout->value_bytes);
    if (!dst) {
        PyErr_NoMemory();
        return 0;
    }
    memcpy(dst, key, run->layout->key_bytes);
    memcpy(dst + run->layout->key_bytes, value, run->layout->value_bytes);
    return 1;
}

static size_t count_written(const write_run *run) {
    return run->written.used / ((size_t)run->layout->key_bytes + run->layout->value_bytes);
}

static uint8_t get_deadline_source(const write_run *run, const flow_command *command, live_record live,
                                   const uint8_t *value) {
    int writes_deadline = !live.value || !command->fields || command->fields & DEADLINE_FIELD;
    if (command->has_explicit_deadlines && writes_deadline) return SOURCE_EXPLICIT;
    int updates_own_row = command->is_update && live.value && live.store == run->target;
    return updates_own_row && load_be64(value) == load_be64(live.value) ? SOURCE_UNCHANGED : SOURCE_DEFAULT;
}

/* Evaluates one record of a command. Returns 0 if the case is not supported, or with an exception set. */
static int evaluate_record(write_run *run, const flow_command *command, uint32_t position) {
    size_t value_bytes = run->layout->value_bytes;
    const uint8_t *key = command->batch + HEADER_BYTES + position * (run->layout->key_bytes + value_bytes);
    const uint8_t *values[STORES_MAX];
    uint8_t value[WIDE_BYTES];
    if (!add_distinct_key(run, key) || !find_values(run, key, values)) return 0;
    live_record live = select_live_record(run, command, values);
    run->applied[position] = (uint8_t)meets_condition(command, live.value, value_bytes);
    if (run->applied[position]) {
        const uint8_t *previous = live.value;
        memcpy(value, key + run->layout->key_bytes, value_bytes);
        if (command->is_update && !compute_stored_value(command, previous, value, value_bytes)) return 0;
        if (values[run->target] && get_deadline_ms(value) < get_deadline_ms(values[run->target]))
            run->has_shortened_deadline = 1;
        run->deadline_sources[count_written(run)] = get_deadline_source(run, command, live, value);
        values[run->target] = value;
        live = select_live_record(run, command, values);
        if (command->is_update && !command->is_renewal && live.value != value) return 0;
        if (command->is_update && is_expired(&run->stores[run->target], command, value)) return 0;
        if (previous && !live.value && get_flags(previous) & HAS_BACKEND) return 0;
        if (run->is_linked && !command->is_renewal && !append_record(run, &run->ordered, key, value)) return 0;
        if (!append_record(run, &run->written, key, value)) return 0;
        int is_reassigned = previous && live.value && changes_assignment(previous, live.value, value_bytes);
        if (is_reassigned && !append_record(run, &run->reassigned, key, live.value)) return 0;
        run->applied_count++;
    }
    run->found[position] = live.value ? (uint8_t)(live.store + 1) : 0;
    return !command->is_update || !live.value || append_record(run, &run->live, key, live.value);
}

/* Evaluates a command. Returns 0, and adds none of its records to the run, if it is not supported. */
static int evaluate_command(write_run *run, const flow_command *command) {
    size_t written_bytes = run->written.used;
    size_t reassigned_bytes = run->reassigned.used;
    size_t ordered_bytes = run->ordered.used;
    run->applied_count = 0;
    run->live.used = 0;
    for (uint32_t position = 0; position < command->count; position++) {
        if (evaluate_record(run, command, position)) continue;
        run->written.used = written_bytes;
        run->reassigned.used = reassigned_bytes;
        run->ordered.used = ordered_bytes;
        return 0;
    }
    return 1;
}

/* --- results */

static void put_batch(const write_run *run, uint8_t *dst, const byte_buffer *records) {
    memcpy(dst, run->header, HEADER_BYTES);
    store_be32(dst + 8, (uint32_t)(records->used / ((size_t)run->layout->key_bytes + run->layout->value_bytes)));
    memcpy(dst + HEADER_BYTES, records->data, records->used);
}

static PyObject *build_batch(const write_run *run, const byte_buffer *records) {
    PyObject *batch = PyBytes_FromStringAndSize(NULL, records->used ? (Py_ssize_t)(HEADER_BYTES + records->used) : 0);
    if (batch && records->used) put_batch(run, (uint8_t *)PyBytes_AsString(batch), records);
    return batch;
}

/* Lists the stores whose origins a response names, and renumbers `found` accordingly. Returns their number.

   Sessions cache the response, so its bytes are replicated state: a bulk update that renews, or that skipped a
   record, lists all origins, and any other update lists those of its records in order of appearance. */
static int list_origins(write_run *run, const flow_command *command, const flow_store **listed) {
    uint32_t count = command->count;
    uint8_t numbers[STORES_MAX + 1] = {0};
    int listed_count = 0;
    int lists_all = count >= BULK_RECORDS_MIN && (command->is_renewal || run->applied_count < count);
    for (int i = 0; lists_all && i < run->store_count; i++) {
        if (run->stores[i].index->key_bytes != run->layout->key_bytes) continue;
        listed[listed_count++] = &run->stores[i];
        numbers[i + 1] = (uint8_t)listed_count;
    }
    for (uint32_t position = 0; position < count; position++) {
        uint8_t found = run->found[position];
        if (found && !numbers[found]) {
            listed[listed_count++] = &run->stores[found - 1];
            numbers[found] = (uint8_t)listed_count;
        }
        run->found[position] = numbers[found];
    }
    return listed_count;
}

static PyObject *encode_update_outcome(write_run *run, const flow_command *command) {
    uint32_t count = command->count;
    const flow_store *listed[STORES_MAX];
    int listed_count = list_origins(run, command, listed);
    size_t batch_bytes = HEADER_BYTES + run->live.used;
    size_t packed_bytes = delimited_bytes(count) + (run->live.used ? delimited_bytes(batch_bytes) : 0);
    for (int i = 0; i < listed_count; i++) packed_bytes += delimited_bytes((size_t)listed[i]->origin_bytes);
    size_t size = 1 + delimited_bytes(count) + delimited_bytes(packed_bytes);
    if (run->applied_count) size += 1 + varint_bytes(run->applied_count);
    PyObject *outcome = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)size);
    if (!outcome) return NULL;
    uint8_t *p = (uint8_t *)PyBytes_AsString(outcome);
    *p++ = UPDATE_OUTCOME;
    p = put_varint_field(p, RESPONSE_RECORDS, run->applied_count);
    p = put_delimited(p, RESPONSE_APPLIED, run->applied, count);
    *p++ = RESPONSE_PACKED << 3 | WIRE_TYPE_LEN;
    p = put_delimited(put_varint(p, packed_bytes), PACKED_FOUND, run->found, count);
    for (int i = 0; i < listed_count; i++)
        p = put_delimited(p, PACKED_ORIGINS, listed[i]->origin, (size_t)listed[i]->origin_bytes);
    if (run->live.used) {
        *p++ = PACKED_BATCH << 3 | WIRE_TYPE_LEN;
        put_batch(run, put_varint(p, batch_bytes), &run->live);
    }
    return outcome;
}

static PyObject *encode_put_outcome(uint32_t count) {
    uint8_t outcome[9] = {COUNT_OUTCOME};
    store_be64(outcome + 1, count);
    return PyBytes_FromStringAndSize((const char *)outcome, sizeof outcome);
}

/* --- Python interface */

/* Returns 0 with an exception set on failure. */
static int acquire_store(flow_store *store, PyObject *fields) {
    PyObject *origin, *index, *slots, *states;
    size_t slots_bytes, states_bytes;
    if (!PyArg_Parse(fields, "(U(OOO)pKK)", &origin, &index, &slots, &states, &store->is_imported, &store->source_ms,
                     &store->local_ms) ||
        !(store->origin = PyUnicode_AsUTF8AndSize(origin, &store->origin_bytes)) ||
        !(store->index = borrow_index(index)) ||
        !(store->slots = acquire_buffer(&store->bufs, slots, 0, &slots_bytes)) ||
        !(store->states = acquire_buffer(&store->bufs, states, 0, &states_bytes)))
        return 0;
    size_t key_bytes = store->index->key_bytes;
    if ((key_bytes == KEY_V4_BYTES || key_bytes == KEY_V6_BYTES) && states_bytes >= store->index->capacity &&
        slots_bytes == states_bytes * (key_bytes == KEY_V4_BYTES ? NARROW_BYTES : WIDE_BYTES))
        return 1;
    PyErr_SetString(PyExc_ValueError, "table arrays have inconsistent sizes");
    return 0;
}

/* Returns the encoded outcome of a `LogCommand`. Returns NULL if the run ends before it, or with an exception set. */
static PyObject *evaluate_log_command(write_run *run, PyObject *log_command) {
    PyObject *body_object = PyTuple_GetItem(log_command, COMMAND_BODY);
    long kind = body_object ? PyLong_AsLong(PyTuple_GetItem(log_command, COMMAND_KIND)) : -1;
    if (kind < 0) return NULL;
    buffer_set bufs = {.count = 0};
    flow_command command;
    size_t size;
    const uint8_t *body = acquire_buffer(&bufs, body_object, 0, &size);
    if (!body || !parse_command(run, &command, kind, body, size) || !evaluate_command(run, &command))
        return release_buffers(&bufs, NULL);
    return release_buffers(
        &bufs, command.is_update ? encode_update_outcome(run, &command) : encode_put_outcome(command.count));
}

static PyObject *evaluate_run(write_run *run, PyObject *commands, Py_ssize_t first, Py_ssize_t stop) {
    uint32_t write_starts[RUN_RECORDS_MAX]; /* a command has at least one record */
    PyObject *outcomes = PyList_New(0);
    for (Py_ssize_t i = first; outcomes && i < stop && i - first < RUN_RECORDS_MAX; i++) {
        write_starts[i - first] = (uint32_t)run->written.used;
        PyObject *log_command = PyList_GetItem(commands, i);
        PyObject *outcome = log_command ? evaluate_log_command(run, log_command) : NULL;
        int is_added = outcome && PyList_Append(outcomes, outcome) == 0;
        Py_XDECREF(outcome);
        /* Each write appends the tombstones of its shortened deadlines as one group. */
        if (!is_added || (run->tracks_changes && run->has_shortened_deadline)) break;
    }
    if (PyErr_Occurred() || !PyList_Size(outcomes)) {
        Py_XDECREF(outcomes);
        return PyErr_Occurred() ? NULL : Py_NewRef(Py_None);
    }
    const flow_store *target = &run->stores[run->target];
    return Py_BuildValue("(NNNNNNN)", outcomes, PyUnicode_FromStringAndSize(target->origin, target->origin_bytes),
                         build_batch(run, &run->written), build_batch(run, &run->ordered),
                         build_batch(run, &run->reassigned),
                         bytes_or_none(write_starts, sizeof *write_starts * (size_t)PyList_Size(outcomes)),
                         PyBytes_FromStringAndSize((const char *)run->deadline_sources, (Py_ssize_t)count_written(run)));
}

static PyObject *evaluate_flow_writes(PyObject *module, PyObject *args) {
    (void)module;
    uint64_t key_hashes[1 << KEY_SET_BITS];
    write_run run = {.key_hashes = key_hashes};
    PyObject *commands, *stores;
    Py_ssize_t first, stop;
    if (!PyArg_ParseTuple(args, "O!nnO!KKKppp", &PyList_Type, &commands, &first, &stop, &PyList_Type, &stores,
                          &run.now_ms, &run.hold_ms, &run.node_start_ms, &run.is_linked, &run.tracks_changes,
                          &run.neutral_renewals))
        return NULL;
    if (PyList_Size(stores) > STORES_MAX) return Py_NewRef(Py_None);
    run.store_count = (int)PyList_Size(stores);
    if (!(run.stores = PyMem_Calloc((size_t)run.store_count, sizeof *run.stores))) return PyErr_NoMemory();
    int is_acquired = 1;
    for (int i = 0; is_acquired && i < run.store_count; i++)
        is_acquired = acquire_store(&run.stores[i], PyList_GetItem(stores, i));
    PyObject *result = is_acquired ? evaluate_run(&run, commands, first, stop) : NULL;
    for (int i = 0; i < run.store_count; i++) (void)release_buffers(&run.stores[i].bufs, NULL);
    PyMem_Free(run.stores);
    free(run.written.data);
    free(run.reassigned.data);
    free(run.ordered.data);
    free(run.live.data);
    return result;
}

PyMethodDef flow_write_methods[] = {
    {"evaluate_flow_writes", evaluate_flow_writes, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};
