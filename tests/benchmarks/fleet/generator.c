/* The event loop of the fleet benchmark: one thread that drives the connections of all simulated balancers.
 *
 * generator.py is its only caller. Python opens the sockets and encodes the requests; this loop fills in the flows,
 * frames the requests for HTTP/2 or Redis, and takes the times. It finds flows in events by the first bytes of their
 * key, which it must first restore from the columns of a packed batch. */

#define _GNU_SOURCE
#include <endian.h>
#include <errno.h>
#include <math.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/param.h>
#include <sys/socket.h>
#include <time.h>

/* Declared here so that the benchmark needs only the OpenSSL library, which Python also uses, and not its headers. */
typedef struct ssl_st SSL;
int SSL_read(SSL *, void *, int), SSL_write(SSL *, const void *, int);
int SSL_get_error(const SSL *, int), SSL_has_pending(const SSL *);
enum { SSL_ERROR_WANT_READ = 2 };

/* The compiler's command line defines the constants in `_load_library` of generator.py. */
enum {
    FLOWS_MAX = 1 << 25,
    CONNECTIONS_MAX = 5 * BALANCERS_MAX,
    TIMERS_MAX = 4 * BALANCERS_MAX,
    READ_BYTES = 1 << 18,
    REQUEST_BYTES_MAX = 1 << 17,
    RESPONSE_BYTES_MAX = 1 << 16,
    EVENTS_MAX = 32, /* per iteration, so that reading delays new arrivals only briefly */
    MARKER_BYTES = 8, /* of a key, before the client's address */
    NUMBER_END = 12,
    FRAME_HEADER_BYTES = 9,
    FRAME_BYTES_MAX = 16384,
    MESSAGE_HEADER_BYTES = 5,
    STATE_BYTES = 2, /* the first field of a WatchFlowsResponse */
    BATCH_HEADER_BYTES = 12,
    KEY_COLUMNS_MAX = 6,
};
enum { DATA = 0, HEADERS = 1, RST_STREAM = 3, SETTINGS = 4, PING = 6, GOAWAY = 7, WINDOW_UPDATE = 8 };
enum { END_STREAM = 1, ACK = 1, END_HEADERS = 4 };
enum { FIXED_FIELD_BYTES = 9, SEQ_TAG = 0x09, UPDATE_TAG = 0x12, DELETE_TAG = 0x1a }; /* of a WriteFlowsResponse */
typedef enum { RELEASE, CLAIM, OPERATIONS } Operation; /* in the order in which a batch sends them */
static const char WAIT_COMMAND[] = "*3\r\n$4\r\nWAIT\r\n$1\r\n1\r\n$1\r\n0\r\n";
static const uint8_t SNAPSHOT_DONE[STATE_BYTES] = {0x08, 0x02};
static const char BATCH_START[] = "RFB1\1";
enum { PACKED_V4 = 4, PACKED_V6 = 5 };
/* The sizes of a key's fields, up to the one with the client's address (docs/internals/flow-format.md). */
static const int KEY_FIELD_BYTES[][KEY_COLUMNS_MAX] = {{2, 1, 1, 4, 4}, {2, 1, 1, 8, 8, 8}};

typedef struct {
    const uint8_t *data; /* owned by Python */
    size_t size;
} Bytes;

typedef struct { /* the same layout as Counters in generator.py */
    int64_t arrived, confirmed, released, unreleased, requests, late, late_deliveries, expected, delivered;
    int64_t received_bytes, loaded, reloads, caught_up, last_confirmed;
    int64_t claim_latency[HISTOGRAM_BINS], lag[HISTOGRAM_BINS];
    char failure[FAILURE_BYTES];
} Counters;

typedef struct { /* indexed by the number of flows */
    Bytes requests[OPERATIONS][BATCH_FLOWS_MAX + 1], publications[OPERATIONS][BATCH_FLOWS_MAX + 1];
} Templates;

typedef struct {
    double arrived_s;
    uint32_t next; /* the next flow in the same queue; flows are numbered from 1 */
    uint16_t balancer;
    bool is_permanent : 1, is_confirmed : 1, has_ended : 1;
} Flow;

typedef struct { /* starts with the `in_flight` flows of the current batch */
    uint32_t first, last;
    int size, in_flight;
} Queue;

typedef struct {
    int fd;
    SSL *tls;
    uint32_t next_stream, stream; /* `stream` carries the writes or the watch */
    uint32_t unacknowledged_bytes;
    uint8_t partial_frame[FRAME_HEADER_BYTES + FRAME_BYTES_MAX];
    size_t partial_bytes;
    int open_calls; /* periodic calls without a response */

    /* Claims and releases. */
    Bytes headers[OPERATIONS];
    Queue queues[OPERATIONS];
    int number, port, sampled_watches, missing_lines;
    uint64_t session, sequence, answered;
    bool has_response, is_within_line;
    size_t response_bytes;
    uint8_t response[RESPONSE_BYTES_MAX + FRAME_BYTES_MAX];

    /* Watches. */
    Bytes watch_headers, watch_body;
    bool is_watch, is_sampled, awaits_snapshot, is_loaded, awaits_sentinel;
    uint8_t *seen; /* one bit per flow: a key's first event is its claim, and the second its release */
    uint8_t tail[2 * (NUMBER_END - 1)]; /* the end of the previous chunk, for a key that spans two */
    uint8_t message_start[MESSAGE_HEADER_BYTES + STATE_BYTES];
    size_t message_offset, message_capacity;
    bool is_scanned; /* whether the current gRPC message is collected in `message` */
    uint8_t *message;
} Connection;

typedef struct {
    Connection *connection;
    Bytes headers, body;
    double due_s, interval_s;
} Timer;

typedef struct {
    Counters *counters;
    const uint8_t *marker;
    bool has_releases, is_closed_loop, allows_reloads;
    int protocol, layout, epoll, connection_count, balancer_count, timer_count;
    unsigned short random[3];
    uint32_t next_flow, next_ending, first_measured, first_sentinel;
    double now_s, late_s, late_delivery_s, next_timer_s;
    Templates templates;
    Connection connections[CONNECTIONS_MAX], *balancers[BALANCERS_MAX];
    Timer timers[TIMERS_MAX];
    Flow flows[FLOWS_MAX];
    uint8_t input[FRAME_HEADER_BYTES + FRAME_BYTES_MAX + READ_BYTES];
    uint8_t message[REQUEST_BYTES_MAX], output[2 * REQUEST_BYTES_MAX];
} Fleet;

static double monotonic_s(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return now.tv_sec + 1e-9 * now.tv_nsec;
}

static uint64_t read_number(const uint8_t *at, int size) {
    uint64_t number = 0;
    while (size--) number = number << 8 | *at++;
    return number;
}

static void write_number(uint8_t *at, int size, uint64_t number) {
    for (; size--; number >>= 8) at[size] = number;
}

/* flows.py derives a flow from its number in the same way. */
static uint32_t mix(uint32_t value, uint32_t mask) {
    uint32_t product = value * MULTIPLIER & mask;
    return product ^ product >> 16;
}

static uint32_t make_client(uint32_t flow) { return 1u << 31 | mix(flow, INT32_MAX); }

static uint32_t get_flow_number(uint32_t client) {
    client &= INT32_MAX;
    return (client ^ client >> 16) * INVERSE_MULTIPLIER & INT32_MAX;
}

/* Records the first failure, with the printable characters of the response that caused it. */
static void fail_with_response(Fleet *fleet, const char *reason, const uint8_t *response, size_t size) {
    char *failure = fleet->counters->failure;
    if (*failure) return;
    char *end = stpcpy(failure, reason);
    for (size_t at = 0; at < size && end < failure + FAILURE_BYTES - 1; at++)
        if (response[at] >= ' ' && response[at] <= '~') *end++ = response[at];
}

static void fail(Fleet *fleet, const char *reason) { fail_with_response(fleet, reason, NULL, 0); }

/* Records and returns the time since an operation was due. Returns 0 for a flow from before the measurement. */
static double record_latency(Fleet *fleet, int64_t *histogram, uint32_t flow, Operation operation) {
    if (flow < fleet->first_measured) return 0;
    double latency_s = fleet->now_s - fleet->flows[flow].arrived_s - (operation == RELEASE ? FLOW_DURATION_S : 0);
    histogram[(int)MIN(MAX(latency_s, 0) * BINS_PER_S, HISTOGRAM_BINS - 1)]++;
    return latency_s;
}

static void enqueue(Fleet *fleet, Queue *queue, uint32_t flow) {
    if (queue->size++) fleet->flows[queue->last].next = flow;
    else queue->first = flow;
    queue->last = flow;
}

static bool has_write_streams(Fleet *fleet) {
    return fleet->protocol == DATA_FRAMES;
}

static bool has_batch(Connection *balancer) {
    return balancer->queues[RELEASE].in_flight || balancer->queues[CLAIM].in_flight;
}

/* Returns the operation of the batch that is answered next. */
static Operation next_operation(Connection *balancer) { return balancer->queues[RELEASE].in_flight ? RELEASE : CLAIM; }

/* --- sending */

static void send_bytes(Fleet *fleet, Connection *connection, const uint8_t *data, ssize_t size) {
    ssize_t sent =
        connection->tls ? SSL_write(connection->tls, data, size) : send(connection->fd, data, size, MSG_NOSIGNAL);
    if (sent != size) fail(fleet, "a watch or connection ended, or accepts no more data");
}

static uint8_t *write_frame(uint8_t *at, int type, int flags, uint32_t stream, const uint8_t *body, size_t size) {
    write_number(at, 3, size);
    at[3] = type;
    at[4] = flags;
    write_number(at + 5, 4, stream);
    return mempcpy(at + FRAME_HEADER_BYTES, body, size);
}

static uint8_t *write_data_frames(uint8_t *end, uint32_t stream, Bytes body, bool is_last) {
    for (size_t at = 0; at < body.size; at += FRAME_BYTES_MAX) {
        size_t size = MIN(body.size - at, FRAME_BYTES_MAX);
        end = write_frame(end, DATA, is_last && at + size == body.size ? END_STREAM : 0, stream, body.data + at, size);
    }
    return end;
}

/* Starts a gRPC call and returns its stream. A request is smaller than the initial flow control window. */
static uint32_t send_call(Fleet *fleet, Connection *connection, Bytes headers, Bytes body) {
    uint32_t stream = connection->next_stream;
    connection->next_stream += 2;
    uint8_t *end = write_frame(fleet->output, HEADERS, END_HEADERS, stream, headers.data, headers.size);
    end = write_data_frames(end, stream, body, true);
    send_bytes(fleet, connection, fleet->output, end - fleet->output);
    return stream;
}

static uint8_t *write_literal_header(uint8_t *at, const char *name, uint64_t value) {
    *at++ = 0;
    *at++ = strlen(name);
    at = mempcpy(at, name, strlen(name));
    *at = sprintf((char *)at + 1, "%llu", (unsigned long long)value);
    return at + 1 + *at;
}

static void write_client(Fleet *fleet, uint8_t *at, uint32_t client, int service_port) {
    uint32_t hash = mix(client, UINT32_MAX), port = 0x8000 | (hash & 0x7fff);
    write_number(at, 4, client);
    if (fleet->layout == CONNECTION_KEY) {
        write_number(at + 4, 2, service_port);
        write_number(at + 6, 2, port);
    } else if (fleet->layout == CONNECTION_TUPLE) { /* a tag, and the port as a varint */
        memcpy(at + 5, (uint8_t[]){0x80 | port, 0x80 | port >> 7, port >> 14}, 3);
    } else {
        write_number(at + 4, 4, hash);
        write_number(at + 8, 4, hash = mix(hash, UINT32_MAX));
        write_number(at + 12, 3, mix(hash, UINT32_MAX) >> 8);
    }
}

static const uint8_t *find_placeholder(const uint8_t *at, Bytes template, uint32_t placeholder) {
    uint32_t bytes = htobe32(placeholder);
    return memmem(at, template.data + template.size - at, &bytes, sizeof bytes);
}

/* Writes the template for the flows in flight. It lists their placeholders in order. */
static uint8_t *fill_template(Fleet *fleet, uint8_t *start, const Bytes *templates, const Queue *queue, int port) {
    Bytes template = templates[queue->in_flight];
    uint32_t clients[BATCH_FLOWS_MAX];
    for (int at = 0, flow = queue->first; at < queue->in_flight; at++, flow = fleet->flows[flow].next)
        clients[at] = make_client(flow);
    memcpy(start, template.data, template.size);
    const uint8_t *at = template.data;
    for (int count = 0; (at = find_placeholder(at, template, CLIENT_PLACEHOLDER)); at += 4)
        write_client(fleet, start + (at - template.data), clients[count++ % queue->in_flight], port);
    at = template.data;
    for (int count = 0; (at = find_placeholder(at, template, BACKEND_PLACEHOLDER)); at += 4) {
        uint32_t backend = mix(mix(clients[count++], UINT32_MAX), UINT32_MAX) % BACKENDS;
        write_number(start + (at - template.data), 4, FIRST_BACKEND_ADDRESS + backend);
    }
    return start + template.size;
}

static uint8_t *write_request(Fleet *fleet, uint8_t *at, Connection *balancer, Operation operation) {
    return fill_template(fleet, at, fleet->templates.requests[operation], &balancer->queues[operation], balancer->port);
}

static void send_redis_pipeline(Fleet *fleet, Connection *balancer) {
    Queue *queues = balancer->queues;
    uint8_t *end = fleet->output, *published = fleet->message;
    for (Operation operation = 0; operation < OPERATIONS; operation++) {
        end = write_request(fleet, end, balancer, operation);
        published =
            fill_template(fleet, published, fleet->templates.publications[operation], &queues[operation], balancer->port);
    }
    size_t size = published - fleet->message;
    if (size) {
        end += sprintf((char *)end, "*3\r\n$7\r\nPUBLISH\r\n$5\r\nflows\r\n$%zu\r\n", size);
        end = mempcpy(mempcpy(end, fleet->message, size), "\r\n", 2);
    }
    end = mempcpy(end, WAIT_COMMAND, strlen(WAIT_COMMAND));
    /* DEL, each SET, PUBLISH and WAIT reply with one line. */
    balancer->missing_lines = (queues[RELEASE].in_flight > 0) + queues[CLAIM].in_flight + (size > 0) + 1;
    send_bytes(fleet, balancer, fleet->output, end - fleet->output);
}

static void send_stream_requests(Fleet *fleet, Connection *balancer) {
    uint8_t *end = fleet->output, *message = fleet->message + MESSAGE_HEADER_BYTES;
    for (Operation operation = 0; operation < OPERATIONS; operation++) {
        if (!balancer->queues[operation].in_flight) continue;
        size_t size = write_request(fleet, fleet->message, balancer, operation) - message;
        /* A WriteFlowsRequest starts with `session`, `seq` and `ack`. */
        balancer->sequence++;
        uint64_t fields[] = {htole64(balancer->session), htole64(balancer->sequence), htole64(balancer->answered + 1)};
        for (int at = 0; at < 3; at++) memcpy(message + at * FIXED_FIELD_BYTES + 1, &fields[at], sizeof *fields);
        end = write_data_frames(end, balancer->stream, (Bytes){fleet->message, MESSAGE_HEADER_BYTES + size}, false);
    }
    send_bytes(fleet, balancer, fleet->output, end - fleet->output);
}

static void send_unary_request(Fleet *fleet, Connection *balancer) {
    Operation operation = next_operation(balancer);
    Bytes body = {fleet->message, write_request(fleet, fleet->message, balancer, operation) - fleet->message};
    uint8_t headers[FRAME_BYTES_MAX];
    uint8_t *end = mempcpy(headers, balancer->headers[operation].data, balancer->headers[operation].size);
    if (balancer->session) {
        balancer->sequence++;
        end = write_literal_header(end, "rocinante-seq", balancer->sequence);
        end = write_literal_header(end, "rocinante-ack", balancer->sequence);
    }
    balancer->has_response = false;
    balancer->stream = send_call(fleet, balancer, (Bytes){headers, end - headers}, body);
}

/* Sends a balancer's queued releases and claims, unless it has a batch in flight. */
static void send_batch(Fleet *fleet, Connection *balancer) {
    if (has_batch(balancer)) return;
    for (Queue *queue = balancer->queues; queue < balancer->queues + OPERATIONS; queue++)
        queue->in_flight = MIN(queue->size, BATCH_FLOWS_MAX);
    if (!has_batch(balancer)) return;
    fleet->counters->requests++;
    if (fleet->protocol == REDIS) send_redis_pipeline(fleet, balancer);
    else if (fleet->protocol == UNARY) send_unary_request(fleet, balancer);
    else send_stream_requests(fleet, balancer);
}

static void add_flow(Fleet *fleet, Connection *balancer, double arrived_s, bool is_sentinel) {
    if (fleet->next_flow == FLOWS_MAX) return fail(fleet, "the generator has used all its flow numbers");
    bool is_released = fleet->has_releases && !is_sentinel;
    fleet->flows[fleet->next_flow] = (Flow){
        .arrived_s = arrived_s,
        .balancer = balancer->number,
        .is_permanent = !is_released,
        .has_ended = is_released && fleet->is_closed_loop,
    };
    enqueue(fleet, &balancer->queues[CLAIM], fleet->next_flow++);
    fleet->counters->arrived++;
    fleet->counters->unreleased += is_released;
    fleet->counters->expected += balancer->sampled_watches * (1 + is_released);
    send_batch(fleet, balancer);
}

/* Releases the flows that have ended, each once its claim is confirmed. Returns the time at which the next one ends. */
static double end_flows(Fleet *fleet) {
    for (; fleet->next_ending < fleet->next_flow; fleet->next_ending++) {
        Flow *flow = &fleet->flows[fleet->next_ending];
        if (flow->is_permanent || flow->has_ended) continue;
        if (flow->arrived_s + FLOW_DURATION_S > fleet->now_s) return flow->arrived_s + FLOW_DURATION_S;
        flow->has_ended = true;
        if (!flow->is_confirmed) continue;
        Connection *balancer = fleet->balancers[flow->balancer];
        enqueue(fleet, &balancer->queues[RELEASE], fleet->next_ending);
        send_batch(fleet, balancer);
    }
    return INFINITY;
}

static void run_timers(Fleet *fleet) {
    if (fleet->now_s < fleet->next_timer_s) return;
    fleet->next_timer_s = INFINITY;
    for (Timer *timer = fleet->timers; timer < fleet->timers + fleet->timer_count; timer++) {
        if (timer->due_s <= fleet->now_s) {
            timer->due_s += timer->interval_s * (1 + floor((fleet->now_s - timer->due_s) / timer->interval_s));
            if (!timer->connection->open_calls) { /* the client's threads also wait for their response */
                timer->connection->open_calls++;
                send_call(fleet, timer->connection, timer->headers, timer->body);
            }
        }
        fleet->next_timer_s = MIN(fleet->next_timer_s, timer->due_s);
    }
}

/* --- receiving */

static void confirm_claim(Fleet *fleet, Connection *balancer, uint32_t number) {
    Counters *counters = fleet->counters;
    Flow *flow = &fleet->flows[number];
    flow->is_confirmed = true;
    counters->confirmed++;
    counters->late += record_latency(fleet, counters->claim_latency, number, CLAIM) > fleet->late_s;
    if (flow->is_permanent && balancer->port == fleet->balancers[0]->port) counters->last_confirmed = number;
    if (flow->has_ended) enqueue(fleet, &balancer->queues[RELEASE], number);
}

/* Completes the next operation of a batch, and sends what has waited for it. */
static void confirm_operation(Fleet *fleet, Connection *balancer) {
    Operation operation = next_operation(balancer);
    Queue *queue = &balancer->queues[operation];
    if (operation == RELEASE) {
        fleet->counters->released += queue->in_flight;
        fleet->counters->unreleased -= queue->in_flight;
    }
    for (; queue->in_flight; queue->in_flight--, queue->size--) {
        uint32_t flow = queue->first;
        queue->first = fleet->flows[flow].next;
        if (operation == CLAIM) confirm_claim(fleet, balancer, flow);
    }
    if (fleet->protocol == UNARY && has_batch(balancer)) send_unary_request(fleet, balancer);
    else if (fleet->is_closed_loop && operation == CLAIM) add_flow(fleet, balancer, fleet->now_s, false);
    else send_batch(fleet, balancer);
}

/* Checks that a WriteFlowsResponse starts with the expected `seq` and kind of result. */
static void receive_stream_response(Fleet *fleet, Connection *balancer, const uint8_t *message, size_t size) {
    uint8_t expected[FIXED_FIELD_BYTES + 1] = {SEQ_TAG};
    balancer->answered++;
    uint64_t sequence = htole64(balancer->answered);
    memcpy(expected + 1, &sequence, sizeof sequence);
    expected[FIXED_FIELD_BYTES] = next_operation(balancer) == CLAIM ? UPDATE_TAG : DELETE_TAG;
    if (size >= sizeof expected && !memcmp(message, expected, sizeof expected)) confirm_operation(fleet, balancer);
    else fail_with_response(fleet, "a request failed: ", message, size);
}

static void receive_stream_data(Fleet *fleet, Connection *balancer, const uint8_t *data, size_t size) {
    if (balancer->response_bytes > RESPONSE_BYTES_MAX) return fail(fleet, "a response is too large");
    uint8_t *at = balancer->response, *end = mempcpy(at + balancer->response_bytes, data, size);
    while (end - at >= MESSAGE_HEADER_BYTES) {
        size_t message_bytes = read_number(at + 1, 4);
        if (MESSAGE_HEADER_BYTES + message_bytes > (size_t)(end - at)) break;
        receive_stream_response(fleet, balancer, at + MESSAGE_HEADER_BYTES, message_bytes);
        at += MESSAGE_HEADER_BYTES + message_bytes;
    }
    balancer->response_bytes = end - at;
    memmove(balancer->response, at, end - at);
}

static void receive_redis_replies(Fleet *fleet, Connection *balancer, const uint8_t *data, const uint8_t *end) {
    for (; data < end; data++) {
        if (!balancer->is_within_line && (!balancer->missing_lines || (*data != '$' && *data != ':')))
            return fail_with_response(fleet, "a request failed: ", data, end - data);
        balancer->is_within_line = *data != '\n';
        balancer->missing_lines -= *data == '\n';
    }
    if (balancer->missing_lines) return;
    if (balancer->queues[RELEASE].in_flight && balancer->queues[CLAIM].in_flight) confirm_operation(fleet, balancer);
    confirm_operation(fleet, balancer);
}

static void scan_keys(Fleet *fleet, Connection *watch, const uint8_t *key, const uint8_t *end) {
    for (; (key = memmem(key, end - key, fleet->marker, MARKER_BYTES)) && key + NUMBER_END <= end; key += NUMBER_END) {
        uint32_t flow = get_flow_number(read_number(key + MARKER_BYTES, 4));
        if (flow >= fleet->next_flow) return fail(fleet, "a watch received a flow that was never claimed");
        if (watch->is_sampled) {
            Counters *counters = fleet->counters;
            Operation operation = isset(watch->seen, flow) ? RELEASE : CLAIM;
            setbit(watch->seen, flow);
            counters->delivered++;
            counters->late_deliveries += record_latency(fleet, counters->lag, flow, operation) > fleet->late_delivery_s;
        }
        if (watch->awaits_sentinel && flow >= fleet->first_sentinel) {
            watch->awaits_sentinel = false;
            fleet->counters->caught_up++;
        }
    }
}

/* Scans the keys of a batch, if it is packed. */
static void scan_columns(Fleet *fleet, Connection *watch, const uint8_t *batch, const uint8_t *end) {
    if (end - batch < BATCH_HEADER_BYTES || (batch[5] != PACKED_V4 && batch[5] != PACKED_V6)) return;
    const int *sizes = KEY_FIELD_BYTES[batch[5] - PACKED_V4];
    size_t records = read_number(batch + 8, 4);
    const uint8_t *columns[KEY_COLUMNS_MAX], *at = batch + BATCH_HEADER_BYTES;
    int count = 0;
    for (; count < KEY_COLUMNS_MAX && sizes[count]; count++) { /* a column is a width, a base and the differences */
        if (at == end || 1 + sizes[count] + records * *at > (size_t)(end - at))
            return fail(fleet, "a watch received a truncated batch");
        columns[count] = at;
        at += 1 + sizes[count] + records * *at;
    }
    for (size_t record = 0; record < records; record++) {
        uint8_t key[8 * KEY_COLUMNS_MAX], *key_end = key;
        for (int column = 0; column < count; key_end += sizes[column++]) {
            int width = *columns[column], size = sizes[column];
            const uint8_t *base = columns[column] + 1;
            write_number(key_end, size, read_number(base, size) + read_number(base + size + record * width, width));
        }
        scan_keys(fleet, watch, key, key_end);
    }
}

static void finish_message(Fleet *fleet, Connection *watch, size_t size) {
    watch->message_offset = 0;
    if (!watch->is_loaded && size >= STATE_BYTES &&
        !memcmp(watch->message_start + MESSAGE_HEADER_BYTES, SNAPSHOT_DONE, STATE_BYTES)) {
        watch->is_loaded = true;
        fleet->counters->loaded++;
    }
    if (!watch->is_scanned) return;
    const uint8_t *at = watch->message, *end = at + size;
    scan_keys(fleet, watch, at, end);
    for (; (at = memmem(at, end - at, BATCH_START, strlen(BATCH_START))); at++) scan_columns(fleet, watch, at, end);
}

/* Follows the gRPC messages of a Rocinante mirror. */
static void receive_messages(Fleet *fleet, Connection *watch, const uint8_t *data, const uint8_t *end) {
    while (data < end) {
        size_t offset = watch->message_offset;
        if (offset < sizeof watch->message_start) watch->message_start[offset] = *data;
        size_t size = read_number(watch->message_start + 1, 4), length = 1;
        if (offset >= sizeof watch->message_start)
            length = MIN(MESSAGE_HEADER_BYTES + size - offset, (size_t)(end - data));
        if (offset == MESSAGE_HEADER_BYTES - 1) {
            watch->is_scanned = size && watch->is_loaded && (watch->is_sampled || watch->awaits_sentinel);
            if (watch->is_scanned && size > watch->message_capacity &&
                !(watch->message = realloc(watch->message, watch->message_capacity = 2 * size)))
                abort();
        } else if (offset >= MESSAGE_HEADER_BYTES && watch->is_scanned) {
            memcpy(watch->message + offset - MESSAGE_HEADER_BYTES, data, length);
        }
        data += length;
        watch->message_offset += length;
        if (watch->message_offset == MESSAGE_HEADER_BYTES + size) finish_message(fleet, watch, size);
    }
}

static void receive_events(Fleet *fleet, Connection *watch, const uint8_t *data, size_t size) {
    fleet->counters->received_bytes += size;
    if (watch->awaits_snapshot) return receive_messages(fleet, watch, data, data + size);
    fleet->counters->loaded += !watch->is_loaded;
    watch->is_loaded = true;
    if (!watch->is_sampled && !watch->awaits_sentinel) {
        memset(watch->tail, 0xff, sizeof watch->tail); /* a partial key must not be joined with much later data */
        return;
    }
    /* Neither half of `tail` can hold a whole key, so no key is counted twice. */
    const size_t half = sizeof watch->tail / 2;
    scan_keys(fleet, watch, watch->tail, mempcpy(watch->tail + half, data, MIN(size, half)));
    scan_keys(fleet, watch, data, data + size);
    memmove(watch->tail, size < half ? watch->tail + size : data + size - half, half);
}

static void acknowledge_data(Fleet *fleet, Connection *connection, size_t size) {
    connection->unacknowledged_bytes += size;
    if (connection->unacknowledged_bytes < WINDOW_UPDATE_BYTES) return;
    uint8_t increment[4];
    write_number(increment, 4, connection->unacknowledged_bytes);
    connection->unacknowledged_bytes = 0;
    uint8_t *end = write_frame(fleet->output, WINDOW_UPDATE, 0, 0, increment, 4);
    if (connection->is_watch || has_write_streams(fleet))
        end = write_frame(end, WINDOW_UPDATE, 0, connection->stream, increment, 4);
    send_bytes(fleet, connection, fleet->output, end - fleet->output);
}

/* Requests a new snapshot, like a mirror that has fallen behind. The release of a flow from that snapshot is then timed
 * as its claim, which overstates the lag for FLOW_DURATION_S. */
static void reload_watch(Fleet *fleet, Connection *watch) {
    watch->is_loaded = false;
    watch->message_offset = 0;
    fleet->counters->loaded--;
    fleet->counters->reloads++;
    watch->stream = send_call(fleet, watch, watch->watch_headers, watch->watch_body);
}

static void receive_frame(Fleet *fleet, Connection *connection, const uint8_t *frame, size_t size) {
    int type = frame[3];
    int flags = frame[4];
    bool is_main_stream = read_number(frame + 5, 4) == connection->stream;
    const uint8_t *body = frame + FRAME_HEADER_BYTES;
    if (type == DATA) {
        acknowledge_data(fleet, connection, size);
        if (connection->is_watch) receive_events(fleet, connection, body, size);
        else if (is_main_stream && has_write_streams(fleet)) receive_stream_data(fleet, connection, body, size);
        else if (is_main_stream) connection->has_response = true;
    } else if (type == HEADERS && flags & END_STREAM) {
        /* A failed call has no response message, and a stream must never end. */
        if (!is_main_stream) connection->open_calls--;
        else if (connection->has_response) confirm_operation(fleet, connection);
        else if (fleet->allows_reloads && connection->awaits_snapshot && connection->is_loaded)
            reload_watch(fleet, connection);
        else fail(fleet, connection->is_watch ? "the server ended a watch" : "a request failed and ended its call");
    } else if ((type == PING || type == SETTINGS) && !(flags & ACK)) {
        uint8_t *end = write_frame(fleet->output, type, ACK, 0, body, type == PING ? size : 0);
        send_bytes(fleet, connection, fleet->output, end - fleet->output);
    } else if (type == GOAWAY || (type == RST_STREAM && read_number(body, 4))) {
        fail(fleet, "the server reset a call or connection");
    }
}

/* Returns the number of bytes read, which is 0 if none are available or the connection has ended. */
static size_t read_bytes(Fleet *fleet, Connection *connection, uint8_t *at) {
    SSL *tls = connection->tls;
    ssize_t size = tls ? SSL_read(tls, at, READ_BYTES) : recv(connection->fd, at, READ_BYTES, MSG_DONTWAIT);
    if (size > 0) return size;
    if (tls ? SSL_get_error(tls, size) == SSL_ERROR_WANT_READ : size < 0 && (errno == EAGAIN || errno == EINTR)) return 0;
    fail(fleet, "a watch or connection ended");
    epoll_ctl(fleet->epoll, EPOLL_CTL_DEL, connection->fd, NULL);
    return 0;
}

static void receive(Fleet *fleet, Connection *connection) {
    uint8_t *data = fleet->input;
    uint8_t *end = mempcpy(data, connection->partial_frame, connection->partial_bytes);
    size_t received = read_bytes(fleet, connection, end);
    if (!received) return;
    end += received;
    fleet->now_s = monotonic_s();
    if (fleet->protocol != REDIS) {
        while (end - data >= FRAME_HEADER_BYTES) {
            size_t size = read_number(data, 3);
            if (size > FRAME_BYTES_MAX) return fail(fleet, "a frame is too large");
            if (data + FRAME_HEADER_BYTES + size > end) break;
            receive_frame(fleet, connection, data, size);
            data += FRAME_HEADER_BYTES + size;
        }
        connection->partial_bytes = end - data;
        memcpy(connection->partial_frame, data, end - data);
    } else if (connection->is_watch) {
        receive_events(fleet, connection, data, received);
    } else {
        receive_redis_replies(fleet, connection, data, end);
    }
    if (connection->tls && SSL_has_pending(connection->tls)) receive(fleet, connection); /* epoll does not see these */
}

/* --- the interface, documented in generator.py */

Fleet *fleet_create(Counters *counters, Bytes marker, const Templates *templates, int protocol, int layout,
                    bool has_releases, int epoll, int seed) {
    Fleet *fleet = calloc(1, sizeof *fleet); /* only the pages that are used take memory */
    if (!fleet) return NULL;
    fleet->counters = counters;
    fleet->marker = marker.data;
    fleet->protocol = protocol;
    fleet->layout = layout;
    fleet->has_releases = has_releases;
    fleet->epoll = epoll;
    fleet->next_flow = fleet->next_ending = 1;
    memcpy(fleet->random + 1, &seed, sizeof seed);
    fleet->templates = *templates;
    return fleet;
}

void fleet_free(Fleet *fleet) {
    for (int at = 0; at < fleet->connection_count; at++) {
        free(fleet->connections[at].seen);
        free(fleet->connections[at].message);
    }
    free(fleet);
}

Connection *fleet_add_connection(Fleet *fleet, int fd, SSL *tls, uint32_t next_stream) {
    if (fleet->connection_count == CONNECTIONS_MAX) return NULL;
    Connection *connection = &fleet->connections[fleet->connection_count++];
    connection->fd = fd;
    connection->tls = tls;
    connection->next_stream = next_stream;
    struct epoll_event event = {.events = EPOLLIN, .data.ptr = connection};
    return epoll_ctl(fleet->epoll, EPOLL_CTL_ADD, fd, &event) ? NULL : connection;
}

void fleet_add_balancer(Fleet *fleet, Connection *connection, Bytes release_headers, Bytes claim_headers,
                        uint64_t session, uint32_t stream, int port, int sampled_watches) {
    connection->headers[RELEASE] = release_headers;
    connection->headers[CLAIM] = claim_headers;
    connection->session = session;
    connection->stream = stream;
    connection->number = fleet->balancer_count;
    connection->port = port;
    connection->sampled_watches = sampled_watches;
    fleet->balancers[fleet->balancer_count++] = connection;
}

void fleet_start_watch(Fleet *fleet, Connection *connection, Bytes headers, Bytes body, bool awaits_snapshot,
                       bool is_sampled) {
    connection->is_watch = true;
    connection->watch_headers = headers;
    connection->watch_body = body;
    connection->awaits_snapshot = awaits_snapshot;
    connection->is_sampled = is_sampled;
    if (is_sampled && !(connection->seen = calloc(FLOWS_MAX / NBBY, 1))) return fail(fleet, "out of memory");
    if (fleet->protocol != REDIS) connection->stream = send_call(fleet, connection, headers, body);
    else send_bytes(fleet, connection, body.data, body.size);
}

void fleet_allow_reloads(Fleet *fleet) { fleet->allows_reloads = true; }

void fleet_add_timer(Fleet *fleet, Connection *connection, Bytes headers, Bytes body, double delay_s, double interval_s) {
    fleet->timers[fleet->timer_count++] = (Timer){
        .connection = connection,
        .headers = headers,
        .body = body,
        .due_s = monotonic_s() + delay_s,
        .interval_s = interval_s,
    };
    fleet->next_timer_s = 0;
}

void fleet_start_measurement(Fleet *fleet, double late_s, double late_delivery_s) {
    fleet->first_measured = fleet->next_flow;
    fleet->late_s = late_s;
    fleet->late_delivery_s = late_delivery_s;
    fleet->counters->late = fleet->counters->late_deliveries = 0;
    memset(fleet->counters->claim_latency, 0, sizeof fleet->counters->claim_latency);
    memset(fleet->counters->lag, 0, sizeof fleet->counters->lag);
}

void fleet_send_sentinels(Fleet *fleet, int balancers) {
    fleet->first_sentinel = fleet->next_flow;
    fleet->counters->caught_up = 0;
    for (int at = 0; at < fleet->connection_count; at++) fleet->connections[at].awaits_sentinel = true;
    for (int at = 0; at < balancers; at++) add_flow(fleet, fleet->balancers[at], monotonic_s(), true);
}

static double draw_interval_s(Fleet *fleet, double rate) {
    return rate > 0 ? -log(1 - erand48(fleet->random)) / rate : INFINITY;
}

void fleet_run(Fleet *fleet, double seconds, double rate, bool is_closed_loop, double late_max,
               double late_deliveries_max) {
    Counters *counters = fleet->counters;
    fleet->now_s = monotonic_s();
    double end_s = fleet->now_s + seconds;
    double arrival_s = fleet->now_s + draw_interval_s(fleet, rate);
    fleet->is_closed_loop = is_closed_loop;
    for (int at = 0; is_closed_loop && at < fleet->balancer_count; at++)
        if (!fleet->balancers[at]->queues[CLAIM].size) add_flow(fleet, fleet->balancers[at], fleet->now_s, false);
    while (!*counters->failure && counters->late <= late_max && counters->late_deliveries <= late_deliveries_max) {
        fleet->now_s = monotonic_s();
        /* A flow keeps its scheduled time even if this loop is late, so a stall counts as latency. */
        for (; arrival_s <= MIN(fleet->now_s, end_s); arrival_s += draw_interval_s(fleet, rate))
            add_flow(fleet, fleet->balancers[nrand48(fleet->random) % fleet->balancer_count], arrival_s, false);
        double ending_s = end_flows(fleet);
        if (fleet->now_s >= end_s) return;
        run_timers(fleet);
        struct epoll_event events[EVENTS_MAX];
        double wait_s = MIN(MIN(arrival_s, end_s), MIN(ending_s, fleet->next_timer_s)) - fleet->now_s;
        int count = epoll_wait(fleet->epoll, events, EVENTS_MAX, ceil(1000 * wait_s));
        for (int at = 0; at < count; at++) receive(fleet, events[at].data.ptr);
    }
}
