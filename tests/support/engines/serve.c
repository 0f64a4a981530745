// `serve PORT` answers requests of HTTP, and datagrams, with its host's name and the client's address.
// busybox has no server for UDP, and its httpd loses connections if more than nine wait.
// After SIGTERM, the server stops listening, and ends when all its clients have their answers.
#define _GNU_SOURCE
#include <arpa/inet.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/signalfd.h>
#include <unistd.h>

static int events, clients;

static void watch(int fd) {
    epoll_ctl(events, EPOLL_CTL_ADD, fd, &(struct epoll_event){EPOLLIN, {.fd = fd}});
}

static int bound(int type, int port) {
    struct sockaddr_in at = {AF_INET, htons(port)};
    int fd = socket(AF_INET, type | SOCK_NONBLOCK, 0);
    if (bind(fd, (void *)&at, sizeof at)) exit(1);
    if (type == SOCK_STREAM) listen(fd, 4096);
    watch(fd);
    return fd;
}

static void answer(int fd, const char *head) {
    struct sockaddr_in client = {0};
    char text[1024], name[65];
    getpeername(fd, (void *)&client, &(socklen_t){sizeof client});
    if (recvfrom(fd, text, sizeof text, 0, (void *)&client, &(socklen_t){sizeof client}) <= 0) return;
    gethostname(name, sizeof name);
    sprintf(text, "%s%s %s\n", head, name, inet_ntoa(client.sin_addr));
    sendto(fd, text, strlen(text), MSG_NOSIGNAL, (void *)&client, sizeof client);
}

int main(int count, char **arguments) {
    sigset_t term;
    sigemptyset(&term);
    sigaddset(&term, SIGTERM);
    sigprocmask(SIG_BLOCK, &term, NULL);
    events = epoll_create1(0);
    int port = count > 1 ? atoi(arguments[1]) : 80, stop = signalfd(-1, &term, 0);
    int tcp = bound(SOCK_STREAM, port), udp = bound(SOCK_DGRAM, port);
    watch(stop);
    while (tcp >= 0 || clients > 0) {
        struct epoll_event event;
        if (epoll_wait(events, &event, 1, -1) < 1) continue;
        int fd = event.data.fd;
        if (fd == udp) {
            answer(udp, "");
        } else if (fd == tcp || fd == stop) {
            for (int client; (client = accept(tcp, NULL, NULL)) >= 0; clients++) watch(client);
        } else {
            answer(fd, "HTTP/1.0 200 OK\r\n\r\n");
            close(fd);
            clients--;
        }
        if (fd == stop) {
            close(tcp);
            close(stop);
            tcp = -1;
        }
    }
}
