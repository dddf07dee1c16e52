/* Replaces `curl -fs [-m SECONDS] --unix-socket PATH http://agent/RESOURCE` in keepalived's track scripts, with the same
 * exit statuses. It is linked statically, because the dynamic loader takes most of a short process's time in the guest. */
#include <stdio.h>
#include <string.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

enum { EXIT_USAGE = 2, EXIT_NO_CONNECTION = 7, EXIT_HTTP_ERROR = 22, TIMEOUT_S = 30 };

int main(int count, char **arguments) {
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    char resource[64];
    int status = 0;

    if (count < 3 || sscanf(arguments[count - 1], "http://agent%63s", resource) != 1)
        return EXIT_USAGE;
    strncpy(address.sun_path, arguments[count - 2], sizeof address.sun_path - 1);
    alarm(TIMEOUT_S);
    int agent = socket(AF_UNIX, SOCK_STREAM, 0);
    if (connect(agent, (struct sockaddr *)&address, sizeof address) != 0)
        return EXIT_NO_CONNECTION;
    dprintf(agent, "GET %s HTTP/1.1\r\nHost: agent\r\nConnection: close\r\n\r\n", resource);
    return fscanf(fdopen(agent, "r"), "%*s %d", &status) == 1 && status == 200 ? 0 : EXIT_HTTP_ERROR;
}
