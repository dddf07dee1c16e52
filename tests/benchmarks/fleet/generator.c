/* The event loop of the fleet benchmark: one thread that drives the connections of all simulated balancers.
 *
 * generator.py is its only caller. Python opens the sockets and encodes the requests; this loop fills in flow numbers,
 * frames the requests for HTTP/2 or Redis, and takes the times. It finds flows, in requests and in events, by the first
 * bytes of their key, so it needs no decoder and does the same work per flow for every system. */

#define _GNU_SOURCE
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

/* The compiler's command line defines BALANCERS_MAX, BATCH_FLOWS_MAX, FIRST_CLIENT_ADDRESS, HISTOGRAM_BINS, BINS_PER_S
 * and WINDOW_UPDATE_BYTES. */
enum {
    FLOWS_MAX = 1 << 25,
    CONNECTIONS_MAX = 5 * BALANCERS_MAX,
    TIMERS_MAX = 4 * BALANCERS_MAX,
    READ_BYTES = 1 << 18,
    REQUEST_BYTES_MAX = 1 << 17,
    EVENTS_MAX = 32, /* per iteration, so that reading delays new arrivals only briefly */
    MARKER_BYTES = 8, /* a key is the marker, the client's address, the service's port and the client's port */
    NUMBER_END = 12,
    FRAME_HEADER_BYTES = 9,
    FRAME_BYTES_MAX = 16384,
    MESSAGE_HEADER_BYTES = 5,
    STATE_BYTES = 2, /* the first field of a WatchFlowsResponse */
};
enum { DATA = 0, HEADERS = 1, RST_STREAM = 3, SETTINGS = 4, PING = 6, GOAWAY = 7, WINDOW_UPDATE = 8 };
enum { END_STREAM = 1, ACK = 1, END_HEADERS = 4 };
static const uint8_t SNAPSHOT_DONE[STATE_BYTES] = {0x08, 0x02};

typedef struct {
    const uint8_t *data; /* owned by Python */
    size_t size;
} Bytes;

typedef struct { /* the same layout as Counters in generator.py */
    int64_t arrived, confirmed, requests, late, expected, delivered, received_bytes;
    int64_t loaded, caught_up, failures, last_confirmed;
    int64_t claim_latency[HISTOGRAM_BINS], lag[HISTOGRAM_BINS];
} Counters;

typedef struct {
    double arrived_s;
    uint32_t next; /* the next flow of the same balancer; flows are numbered from 1 */
} Flow;

typedef struct {
    int fd;
    uint32_t next_stream, stream; /* `stream` carries the claim or the watch */
    uint32_t unacknowledged_bytes;
    uint8_t partial_frame[FRAME_HEADER_BYTES + FRAME_BYTES_MAX];
    size_t partial_bytes;
    int open_calls; /* periodic calls without a response */

    /* Claims. The queue starts with the `in_flight` flows of the one open request. */
    Bytes headers;
    int port, sampled_watches, queued, in_flight, missing_lines;
    uint32_t first, last;
    uint64_t sequence;
    bool has_response;

    /* Watches. */
    bool is_watch, is_sampled, awaits_snapshot, is_loaded, awaits_sentinel;
    uint8_t tail[2 * (NUMBER_END - 1)]; /* the end of the previous chunk, for a key that spans two */
    uint8_t message_start[MESSAGE_HEADER_BYTES + STATE_BYTES];
    size_t message_offset;
} Connection;

typedef struct {
    Connection *connection;
    Bytes headers, body;
    double due_s, interval_s;
} Timer;

typedef struct {
    Counters *counters;
    const uint8_t *marker;
    bool is_grpc, has_sessions, is_closed_loop;
    int epoll, connection_count, balancer_count, timer_count;
    unsigned short random[3];
    uint32_t next_flow, first_measured, first_sentinel;
    double now_s, late_s, next_timer_s;
    Bytes templates[BATCH_FLOWS_MAX + 1];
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

static uint32_t read_number(const uint8_t *at, int size) {
    uint32_t number = 0;
    while (size--) number = number << 8 | *at++;
    return number;
}

static void write_number(uint8_t *at, int size, uint32_t number) {
    for (; size--; number >>= 8) at[size] = number;
}

static void record_latency(Fleet *fleet, int64_t *histogram, uint32_t flow) {
    if (flow < fleet->first_measured) return;
    double bin = (fleet->now_s - fleet->flows[flow].arrived_s) * BINS_PER_S;
    histogram[(int)MIN(bin, HISTOGRAM_BINS - 1)]++;
}

/* --- sending */

static void send_bytes(Fleet *fleet, Connection *connection, const uint8_t *data, ssize_t size) {
    if (send(connection->fd, data, size, MSG_NOSIGNAL) != size) fleet->counters->failures++;
}

static uint8_t *write_frame(uint8_t *at, int type, int flags, uint32_t stream, const uint8_t *body, size_t size) {
    write_number(at, 3, size);
    at[3] = type;
    at[4] = flags;
    write_number(at + 5, 4, stream);
    return mempcpy(at + FRAME_HEADER_BYTES, body, size);
}

/* Starts a gRPC call and returns its stream. A request is smaller than the initial flow control window. */
static uint32_t send_call(Fleet *fleet, Connection *connection, Bytes headers, Bytes body, bool is_last) {
    uint32_t stream = connection->next_stream;
    connection->next_stream += 2;
    uint8_t *end = write_frame(fleet->output, HEADERS, END_HEADERS, stream, headers.data, headers.size);
    for (size_t at = 0; at < body.size; at += FRAME_BYTES_MAX) {
        size_t size = MIN(body.size - at, FRAME_BYTES_MAX);
        end = write_frame(end, DATA, is_last && at + size == body.size ? END_STREAM : 0, stream, body.data + at, size);
    }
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

/* Sends a balancer's queued flows as one request, unless it has one in flight. */
static void send_claims(Fleet *fleet, Connection *balancer) {
    if (balancer->in_flight || !balancer->queued) return;
    balancer->in_flight = MIN(balancer->queued, BATCH_FLOWS_MAX);
    uint32_t flows[BATCH_FLOWS_MAX];
    flows[0] = balancer->first;
    for (int at = 1; at < balancer->in_flight; at++) flows[at] = fleet->flows[flows[at - 1]].next;

    /* In a template, the number of a flow is its position in the batch. */
    Bytes template = fleet->templates[balancer->in_flight];
    uint8_t *end = mempcpy(fleet->message, template.data, template.size);
    for (uint8_t *key = fleet->message; (key = memmem(key, end - key, fleet->marker, MARKER_BYTES)); key += NUMBER_END) {
        uint32_t position = read_number(key + MARKER_BYTES, 4) - FIRST_CLIENT_ADDRESS;
        write_number(key + MARKER_BYTES, 4, FIRST_CLIENT_ADDRESS + flows[position]);
        write_number(key + NUMBER_END, 2, balancer->port);
    }
    fleet->counters->requests++;
    if (!fleet->is_grpc) {
        balancer->missing_lines = balancer->in_flight + 2; /* one reply for each SET, for PUBLISH and for WAIT */
        send_bytes(fleet, balancer, fleet->message, template.size);
        return;
    }
    uint8_t headers[FRAME_BYTES_MAX];
    end = mempcpy(headers, balancer->headers.data, balancer->headers.size);
    if (fleet->has_sessions) {
        balancer->sequence++;
        end = write_literal_header(end, "rocinante-seq", balancer->sequence);
        end = write_literal_header(end, "rocinante-ack", balancer->sequence);
    }
    balancer->has_response = false;
    balancer->stream =
        send_call(fleet, balancer, (Bytes){headers, end - headers}, (Bytes){fleet->message, template.size}, true);
}

static void add_flow(Fleet *fleet, Connection *balancer, double arrived_s) {
    if (fleet->next_flow == FLOWS_MAX) {
        fleet->counters->failures++;
        return;
    }
    uint32_t flow = fleet->next_flow++;
    fleet->flows[flow].arrived_s = arrived_s;
    if (balancer->queued++) fleet->flows[balancer->last].next = flow;
    else balancer->first = flow;
    balancer->last = flow;
    fleet->counters->arrived++;
    fleet->counters->expected += balancer->sampled_watches;
    send_claims(fleet, balancer);
}

static void run_timers(Fleet *fleet) {
    if (fleet->now_s < fleet->next_timer_s) return;
    fleet->next_timer_s = INFINITY;
    for (Timer *timer = fleet->timers; timer < fleet->timers + fleet->timer_count; timer++) {
        if (timer->due_s <= fleet->now_s) {
            timer->due_s += timer->interval_s * (1 + floor((fleet->now_s - timer->due_s) / timer->interval_s));
            if (!timer->connection->open_calls) { /* the client's threads also wait for their response */
                timer->connection->open_calls++;
                send_call(fleet, timer->connection, timer->headers, timer->body, true);
            }
        }
        fleet->next_timer_s = MIN(fleet->next_timer_s, timer->due_s);
    }
}

/* --- receiving */

static void confirm_claims(Fleet *fleet, Connection *balancer) {
    Counters *counters = fleet->counters;
    for (; balancer->in_flight; balancer->in_flight--) {
        uint32_t flow = balancer->first;
        record_latency(fleet, counters->claim_latency, flow);
        counters->confirmed++;
        if (flow >= fleet->first_measured && fleet->now_s - fleet->flows[flow].arrived_s > fleet->late_s) counters->late++;
        if (balancer->port == fleet->balancers[0]->port) counters->last_confirmed = flow;
        balancer->first = fleet->flows[flow].next;
        balancer->queued--;
    }
    if (fleet->is_closed_loop) add_flow(fleet, balancer, fleet->now_s);
    send_claims(fleet, balancer);
}

static void scan_keys(Fleet *fleet, Connection *watch, const uint8_t *key, const uint8_t *end) {
    for (; (key = memmem(key, end - key, fleet->marker, MARKER_BYTES)) && key + NUMBER_END <= end; key += NUMBER_END) {
        uint32_t flow = read_number(key + MARKER_BYTES, 4) - FIRST_CLIENT_ADDRESS;
        if (flow >= fleet->next_flow) {
            fleet->counters->failures++;
            continue;
        }
        if (watch->is_sampled) {
            fleet->counters->delivered++;
            record_latency(fleet, fleet->counters->lag, flow);
        }
        if (watch->awaits_sentinel && flow >= fleet->first_sentinel) {
            watch->awaits_sentinel = false;
            fleet->counters->caught_up++;
        }
    }
}

/* Follows the gRPC messages of a watch, and returns whether the one that ends the snapshot has begun. */
static bool find_snapshot_end(Connection *watch, const uint8_t *data, const uint8_t *end) {
    uint8_t *start = watch->message_start;
    while (data < end) {
        if (watch->message_offset < sizeof watch->message_start) {
            start[watch->message_offset++] = *data++;
            if (watch->message_offset == sizeof watch->message_start &&
                !memcmp(start + MESSAGE_HEADER_BYTES, SNAPSHOT_DONE, STATE_BYTES))
                return true;
        } else {
            size_t missing = MESSAGE_HEADER_BYTES + read_number(start + 1, 4) - watch->message_offset;
            size_t skipped = MIN(missing, (size_t)(end - data));
            watch->message_offset += skipped;
            data += skipped;
        }
        if (watch->message_offset == MESSAGE_HEADER_BYTES + read_number(start + 1, 4)) watch->message_offset = 0;
    }
    return false;
}

static void receive_events(Fleet *fleet, Connection *watch, const uint8_t *data, size_t size) {
    fleet->counters->received_bytes += size;
    if (!watch->is_loaded) {
        if (watch->awaits_snapshot && !find_snapshot_end(watch, data, data + size)) return;
        watch->is_loaded = true;
        fleet->counters->loaded++;
    }
    if (!watch->is_sampled && !watch->awaits_sentinel) return;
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
    if (connection->is_watch) end = write_frame(end, WINDOW_UPDATE, 0, connection->stream, increment, 4);
    send_bytes(fleet, connection, fleet->output, end - fleet->output);
}

static void receive_frame(Fleet *fleet, Connection *connection, const uint8_t *frame, size_t size) {
    int type = frame[3];
    int flags = frame[4];
    bool is_main_stream = read_number(frame + 5, 4) == connection->stream;
    const uint8_t *body = frame + FRAME_HEADER_BYTES;
    if (type == DATA) {
        acknowledge_data(fleet, connection, size);
        if (connection->is_watch) receive_events(fleet, connection, body, size);
        else if (is_main_stream) connection->has_response = true;
    } else if (type == HEADERS && flags & END_STREAM) {
        /* A failed call has no response message, and a watch must never end. */
        if (!is_main_stream) connection->open_calls--;
        else if (connection->has_response) confirm_claims(fleet, connection);
        else fleet->counters->failures++;
    } else if ((type == PING || type == SETTINGS) && !(flags & ACK)) {
        uint8_t *end = write_frame(fleet->output, type, ACK, 0, body, type == PING ? size : 0);
        send_bytes(fleet, connection, fleet->output, end - fleet->output);
    } else if (type == GOAWAY || (type == RST_STREAM && read_number(body, 4))) {
        fleet->counters->failures++;
    }
}

static void receive(Fleet *fleet, Connection *connection) {
    uint8_t *data = fleet->input;
    uint8_t *end = mempcpy(data, connection->partial_frame, connection->partial_bytes);
    ssize_t received = recv(connection->fd, end, READ_BYTES, MSG_DONTWAIT);
    if (received < 0 && (errno == EAGAIN || errno == EINTR)) return;
    if (received <= 0) {
        fleet->counters->failures++;
        epoll_ctl(fleet->epoll, EPOLL_CTL_DEL, connection->fd, NULL);
        return;
    }
    end += received;
    fleet->now_s = monotonic_s();
    if (fleet->is_grpc) {
        while (end - data >= FRAME_HEADER_BYTES) {
            size_t size = read_number(data, 3);
            if (size > FRAME_BYTES_MAX) {
                fleet->counters->failures++;
                return;
            }
            if (data + FRAME_HEADER_BYTES + size > end) break;
            receive_frame(fleet, connection, data, size);
            data += FRAME_HEADER_BYTES + size;
        }
        connection->partial_bytes = end - data;
        memcpy(connection->partial_frame, data, end - data);
    } else if (connection->is_watch) {
        receive_events(fleet, connection, data, received);
    } else {
        for (; data < end; data++) connection->missing_lines -= *data == '\n';
        if (connection->missing_lines < 0) fleet->counters->failures++;
        if (connection->missing_lines == 0) confirm_claims(fleet, connection);
    }
}

/* --- the interface, documented in generator.py */

Fleet *fleet_create(Counters *counters, const uint8_t *marker, const Bytes *templates, bool is_grpc, bool has_sessions,
                    int epoll, int seed) {
    Fleet *fleet = calloc(1, sizeof *fleet); /* only the pages that are used take memory */
    if (!fleet) return NULL;
    fleet->counters = counters;
    fleet->marker = marker;
    fleet->is_grpc = is_grpc;
    fleet->has_sessions = has_sessions;
    fleet->epoll = epoll;
    fleet->next_flow = 1;
    memcpy(fleet->random + 1, &seed, sizeof seed);
    memcpy(fleet->templates + 1, templates, BATCH_FLOWS_MAX * sizeof *templates);
    return fleet;
}

void fleet_free(Fleet *fleet) { free(fleet); }

Connection *fleet_add_connection(Fleet *fleet, int fd, uint32_t next_stream) {
    if (fleet->connection_count == CONNECTIONS_MAX) return NULL;
    Connection *connection = &fleet->connections[fleet->connection_count++];
    connection->fd = fd;
    connection->next_stream = next_stream;
    struct epoll_event event = {.events = EPOLLIN, .data.ptr = connection};
    return epoll_ctl(fleet->epoll, EPOLL_CTL_ADD, fd, &event) ? NULL : connection;
}

void fleet_add_balancer(Fleet *fleet, Connection *connection, Bytes headers, int port, int sampled_watches) {
    connection->headers = headers;
    connection->port = port;
    connection->sampled_watches = sampled_watches;
    fleet->balancers[fleet->balancer_count++] = connection;
}

void fleet_start_watch(Fleet *fleet, Connection *connection, Bytes headers, Bytes body, bool is_last,
                       bool awaits_snapshot, bool is_sampled) {
    connection->is_watch = true;
    connection->awaits_snapshot = awaits_snapshot;
    connection->is_sampled = is_sampled;
    if (fleet->is_grpc) connection->stream = send_call(fleet, connection, headers, body, is_last);
    else send_bytes(fleet, connection, body.data, body.size);
}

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

void fleet_start_measurement(Fleet *fleet, double late_s) {
    fleet->first_measured = fleet->next_flow;
    fleet->late_s = late_s;
    fleet->counters->late = 0;
    memset(fleet->counters->claim_latency, 0, sizeof fleet->counters->claim_latency);
    memset(fleet->counters->lag, 0, sizeof fleet->counters->lag);
}

void fleet_send_sentinels(Fleet *fleet, int balancers) {
    fleet->first_sentinel = fleet->next_flow;
    fleet->counters->caught_up = 0;
    for (int at = 0; at < fleet->connection_count; at++) fleet->connections[at].awaits_sentinel = true;
    for (int at = 0; at < balancers; at++) add_flow(fleet, fleet->balancers[at], monotonic_s());
}

static double draw_interval_s(Fleet *fleet, double rate) {
    return rate > 0 ? -log(1 - erand48(fleet->random)) / rate : INFINITY;
}

void fleet_run(Fleet *fleet, double seconds, double rate, bool is_closed_loop, double late_max) {
    fleet->now_s = monotonic_s();
    double end_s = fleet->now_s + seconds;
    double arrival_s = fleet->now_s + draw_interval_s(fleet, rate);
    fleet->is_closed_loop = is_closed_loop;
    for (int at = 0; is_closed_loop && at < fleet->balancer_count; at++)
        if (!fleet->balancers[at]->queued) add_flow(fleet, fleet->balancers[at], fleet->now_s);
    while (!fleet->counters->failures && fleet->counters->late <= late_max) {
        fleet->now_s = monotonic_s();
        /* A flow keeps its scheduled time even if this loop is late, so a stall counts as latency. */
        for (; arrival_s <= MIN(fleet->now_s, end_s); arrival_s += draw_interval_s(fleet, rate))
            add_flow(fleet, fleet->balancers[nrand48(fleet->random) % fleet->balancer_count], arrival_s);
        if (fleet->now_s >= end_s) return;
        run_timers(fleet);
        struct epoll_event events[EVENTS_MAX];
        double wait_s = MIN(MIN(arrival_s, end_s), fleet->next_timer_s) - fleet->now_s;
        int count = epoll_wait(fleet->epoll, events, EVENTS_MAX, ceil(1000 * wait_s));
        for (int at = 0; at < count; at++) receive(fleet, events[at].data.ptr);
    }
}
