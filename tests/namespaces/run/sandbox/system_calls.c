// Prints how some system calls end. Its ioctls go to a terminal of its own, and it connects no socket.
// With the argument `i386`, it uses that ABI. Link it with -no-pie, so that `letter` has a 32-bit address.
#define _GNU_SOURCE
#include <errno.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

static char letter = 'x';
static struct winsize size;

static void show(const char *call, long result) {
    printf("%s: %s\n", call, result >= 0 ? "ok" : strerrorname_np(errno));
}

static void native(int terminal) {
    show("TIOCSTI", ioctl(terminal, TIOCSTI, &letter));
    show("TIOCSTI with high bits", syscall(SYS_ioctl, terminal, TIOCSTI | 1UL << 32, &letter));
    show("TIOCLINUX", ioctl(terminal, TIOCLINUX, &letter));
    show("TIOCGWINSZ", ioctl(terminal, TIOCGWINSZ, &size));
    show("AF_VSOCK", socket(AF_VSOCK, SOCK_STREAM, 0));
    show("AF_INET", socket(AF_INET, SOCK_STREAM, 0));
    show("io_uring_setup", syscall(SYS_io_uring_setup, 0, NULL));
}

#ifdef __x86_64__
static long call_i386(long number, long first, long second, long third) {
    int result;
    __asm__ volatile("int $0x80"
                     : "=a"(result)
                     : "a"(number), "b"(first), "c"(second), "d"(third)
                     : "r8", "r9", "r10", "r11", "memory");
    errno = -result;
    return result;
}

static void other_abis(int terminal) {
    static int arguments[] = {AF_INET, SOCK_STREAM, 0};
    const long x32 = 0x40000000;
    show("x32 TIOCSTI", syscall(x32 | 514, terminal, TIOCSTI, &letter));
    show("x32 AF_VSOCK", syscall(x32 | 41, AF_VSOCK, SOCK_STREAM, 0));
    show("TIOCSTI", call_i386(54, terminal, TIOCSTI, (long)&letter));
    show("TIOCLINUX", call_i386(54, terminal, TIOCLINUX, (long)&letter));
    show("TIOCGWINSZ", call_i386(54, terminal, TIOCGWINSZ, (long)&size));
    show("AF_VSOCK", call_i386(359, AF_VSOCK, SOCK_STREAM, 0));
    show("AF_INET", call_i386(359, AF_INET, SOCK_STREAM, 0));
    show("socketcall", call_i386(102, 1, (long)arguments, 0));
}
#endif

int main(int argc, char **argv) {
#ifdef __x86_64__
    // A kernel without that ABI kills the process here.
    if (argc > 1 && !strcmp(argv[1], "has-i386")) return call_i386(20, 0, 0, 0) < 0;
#endif
    // Only a session's leader gets a controlling terminal, and only there TIOCSTI needs no capability.
    int status, master = posix_openpt(O_RDWR | O_NOCTTY);
    if (master < 0 || grantpt(master) || unlockpt(master)) return 2;
    if (fork()) return wait(&status) < 0 || status != 0;
    setsid();
    int terminal = open(ptsname(master), O_RDWR);
    if (terminal < 0) return 2;

    if (argc == 1) native(terminal);
#ifdef __x86_64__
    else other_abis(terminal);
#endif
    return 0;
}
