/*
 * `without-netfilter PROGRAM ARGUMENT…` runs a program as on a kernel that has neither nf_tables nor the tables of
 * iptables-legacy. With -DKEEP_LEGACY, it has the latter.
 */
#include <errno.h>
#include <linux/filter.h>
#include <linux/netlink.h>
#include <linux/seccomp.h>
#include <netinet/in.h>
#include <stddef.h>
#include <stdio.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <unistd.h>

/* IPT_SO_GET_INFO and IP6T_SO_GET_INFO, with which iptables-legacy begins. */
#define GET_TABLE_INFO 64

/* Fails the system call if two of its arguments have these values. */
#define REFUSE(call, first, first_value, second, second_value, error)          \
    BPF_STMT(BPF_LD | BPF_ABS, offsetof(struct seccomp_data, nr)),             \
    BPF_JUMP(BPF_JMP | BPF_JEQ, call, 0, 5),                                   \
    BPF_STMT(BPF_LD | BPF_ABS, offsetof(struct seccomp_data, args[first])),    \
    BPF_JUMP(BPF_JMP | BPF_JEQ, first_value, 0, 3),                            \
    BPF_STMT(BPF_LD | BPF_ABS, offsetof(struct seccomp_data, args[second])),   \
    BPF_JUMP(BPF_JMP | BPF_JEQ, second_value, 0, 1),                           \
    BPF_STMT(BPF_RET, SECCOMP_RET_ERRNO | error)

int main(int count, char **arguments) {
    struct sock_filter code[] = {
        REFUSE(SYS_socket, 0, AF_NETLINK, 2, NETLINK_NETFILTER, EPROTONOSUPPORT),
#ifndef KEEP_LEGACY
        REFUSE(SYS_getsockopt, 1, IPPROTO_IP, 2, GET_TABLE_INFO, ENOPROTOOPT),
        REFUSE(SYS_getsockopt, 1, IPPROTO_IPV6, 2, GET_TABLE_INFO, ENOPROTOOPT),
#endif
        BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW),
    };
    struct sock_fprog filter = {sizeof code / sizeof *code, code};

    if (count > 1 && prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &filter) == 0) execvp(arguments[1], arguments + 1);
    perror("without-netfilter");
    return 1;
}
