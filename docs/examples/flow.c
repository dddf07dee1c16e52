/* Writes a batch of one flow to standard output, as specified in docs/internals/flow-format.md:
 *   cc -o flow flow.c
 *   ./flow | curl -s --data-binary @- -H 'Content-Type: application/octet-stream' http://127.0.0.1:8001/v1/flows
 */
#include <arpa/inet.h>
#include <stdint.h>
#include <stdio.h>
#include <string.h>

static uint8_t batch[12 + 16 + 74]; /* header, key, value: unset fields stay zero */

static void put16(size_t offset, uint16_t value) { value = htons(value); memcpy(batch + offset, &value, 2); }
static void put32(size_t offset, uint32_t value) { value = htonl(value); memcpy(batch + offset, &value, 4); }

int main(void) {
    uint32_t source = ntohl(inet_addr("192.0.2.1")), destination = ntohl(inet_addr("198.51.100.7"));
    uint16_t source_port = 41234, destination_port = 443;
    int reversed = source > destination || (source == destination && source_port > destination_port);
    const size_t key = 12, value = key + 16;

    memcpy(batch, "RFB1\1\1", 6); /* version 1, kind 1: IPv4 */
    put32(8, 1);                  /* one record */
    batch[key + 2] = 4;           /* key: family, protocol, endpoints in canonical order */
    batch[key + 3] = 6;
    put32(key + 4, reversed ? destination : source);
    put32(key + 8, reversed ? source : destination);
    put16(key + 12, reversed ? destination_port : source_port);
    put16(key + 14, reversed ? source_port : destination_port);
    put16(value + 20, (reversed ? 0x001 : 0) | 0x020); /* flags: REVERSED, HAS_BACKEND */
    batch[value + 22] = 3;                             /* ESTABLISHED; the node sets the deadline */
    put32(value + 56, ntohl(inet_addr("10.0.0.5")));
    put16(value + 60, 8443);
    return fwrite(batch, sizeof batch, 1, stdout) != 1;
}
