/* Connects to an address, and sends or receives BYTES there. Runs inside a virtual machine, whose
 * busybox moves one KiB a call. */
#include <arpa/inet.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/socket.h>

int main(int argc, char **argv) {
    static char block[1 << 20];
    if (argc != 5) return 2;
    struct sockaddr_in to = {.sin_family = AF_INET, .sin_port = htons(atoi(argv[2]))};
    inet_pton(AF_INET, argv[1], &to.sin_addr);
    int sends = argv[3][0] == 's', fd = socket(AF_INET, SOCK_STREAM, 0);
    if (connect(fd, (struct sockaddr *)&to, sizeof to)) return perror("connect"), 1;
    long left = atol(argv[4]);
    while (left > 0) {
        size_t most = left < (long)sizeof block ? left : (long)sizeof block;
        /* MSG_TRUNC takes bytes without copying them. */
        ssize_t moved = sends ? send(fd, block, most, 0) : recv(fd, block, most, MSG_TRUNC);
        if (moved <= 0) return perror("bulk"), 1;
        left -= moved;
    }
    return 0;
}
