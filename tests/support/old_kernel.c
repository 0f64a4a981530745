/* Preloaded into vxmesh, makes today's kernel answer as an old or strict one does.
 *
 *   -DLINUX_4_4   Refuses every system call, and each socket option and ioctl in vxmesh's field, that came after Linux
 *                 4.4. Control messages of UDP are ignored without an error, as they were before 4.18.
 *                 Frames above 64 KiB are dropped without an error.
 *   -DFRAGMENTED  Has no memory for frames above 64 KiB, except for the probes, which the daemon writes in two pieces.
 *   -DNO_SANDBOX  Has neither seccomp(2) nor Landlock.
 *   otherwise     Refuses only bpf(2), as a sandbox does.
 *
 * Netlink attributes and files in /proc stay those of today. */
#define _GNU_SOURCE
#include <errno.h>
#include <linux/filter.h>
#include <linux/if_tun.h>
#include <linux/nsfs.h>
#include <linux/seccomp.h>
#include <netinet/in.h>
#include <stddef.h>
#include <stdlib.h>
#include <sys/prctl.h>
#include <sys/socket.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <unistd.h>

#define CALL offsetof(struct seccomp_data, nr)
/* The low half, on little-endian machines. */
#define ARGUMENT(n) offsetof(struct seccomp_data, args[n])
#define ANY {CALL, 0, ~0u}

/* Holds if a word of the call lies between two values. */
struct condition { unsigned word, first, last; };

/* Fails the calls for which all conditions hold. Each rule is a filter of its own. */
static void refuse(int error, struct condition a, struct condition b, struct condition c) {
    struct condition all[] = {a, b, c};
    struct sock_filter code[11];
    for (int n = 0; n < 3; n++) {
        int to_allow = 8 - 3 * n;
        code[3 * n] = (struct sock_filter)BPF_STMT(BPF_LD | BPF_ABS, all[n].word);
        code[3 * n + 1] = (struct sock_filter)BPF_JUMP(BPF_JMP | BPF_JGE, all[n].first, 0, to_allow);
        code[3 * n + 2] = (struct sock_filter)BPF_JUMP(BPF_JMP | BPF_JGT, all[n].last, to_allow - 1, 0);
    }
    code[9] = (struct sock_filter)BPF_STMT(BPF_RET, SECCOMP_RET_ERRNO | error);
    code[10] = (struct sock_filter)BPF_STMT(BPF_RET, SECCOMP_RET_ALLOW);
    if (prctl(PR_SET_SECCOMP, SECCOMP_MODE_FILTER, &(struct sock_fprog){11, code}) != 0) abort();
}

static void refuse_calls(int error, unsigned first, unsigned last) {
    refuse(error, (struct condition){CALL, first, last}, (struct condition)ANY, (struct condition)ANY);
}

#if defined(LINUX_4_4) || defined(FRAGMENTED)
ssize_t writev(int file, const struct iovec *pieces, int count) {
    size_t bytes = 0;
    for (int n = 0; n < count; n++) bytes += pieces[n].iov_len;
    /* The virtio header, Ethernet, and the longest IPv4 packet. Only a TAP takes the ioctl, which changes nothing. */
    if (bytes > 10 + 14 + 65535 && syscall(SYS_ioctl, file, TUNSETVNETHDRSZ, &(int){10}) == 0) {
#ifdef LINUX_4_4
        return bytes;
#else
        if (count > 2) return errno = ENOBUFS, -1;
#endif
    }
    return syscall(SYS_writev, file, pieces, count);
}
#endif

#ifdef LINUX_4_4
static void refuse_options(unsigned level, unsigned first, unsigned last) {
    refuse(ENOPROTOOPT, (struct condition){CALL, SYS_setsockopt, SYS_getsockopt},
           (struct condition){ARGUMENT(1), level, level}, (struct condition){ARGUMENT(2), first, last});
}

static void refuse_ioctl(int error, unsigned request, unsigned first_value) {
    refuse(error, (struct condition){CALL, SYS_ioctl, SYS_ioctl}, (struct condition){ARGUMENT(1), request, request},
           (struct condition){ARGUMENT(2), first_value, ~0u});
}

__attribute__((constructor)) static void become_old(void) {
    /* glibc has used rseq already, and ends the process if a later thread cannot. */
    refuse_calls(ENOSYS, SYS_mlock2 + 1, SYS_rseq - 1);
    refuse_calls(ENOSYS, SYS_rseq + 1, ~0u);
    refuse_calls(EINVAL, SYS_bpf, SYS_bpf); /* it has none of the maps that vxmesh makes */
    refuse_options(SOL_SOCKET, 51, ~0u);    /* from SO_ATTACH_REUSEPORT_CBPF on */
    refuse_options(IPPROTO_IP, 25, 31);     /* from IP_RECVFRAGSIZE on, up to those of multicast */
    refuse_options(IPPROTO_IP, 51, 63);     /* from IP_LOCAL_PORT_RANGE on, up to those of iptables */
    refuse_options(IPPROTO_IPV6, 77, 79);   /* IPV6_RECVFRAGSIZE, IPV6_FREEBIND */
    refuse_options(IPPROTO_TCP, 29, ~0u);   /* from TCP_REPAIR_WINDOW on */
    refuse_options(IPPROTO_UDP, 103, ~0u);  /* from UDP_SEGMENT on */
    refuse_options(SOL_PACKET, 23, ~0u);    /* from PACKET_IGNORE_OUTGOING on */
    refuse_options(SOL_NETLINK, 11, ~0u);   /* from NETLINK_EXT_ACK on */
    refuse_ioctl(ENOTTY, NS_GET_NSTYPE, 0);
    refuse_ioctl(EINVAL, TUNSETFILTEREBPF, 0);
    refuse_ioctl(EINVAL, TUNSETCARRIER, 0);
    refuse_ioctl(EINVAL, TUNSETOFFLOAD, 2 * TUN_F_UFO); /* USO */
}

/* Gives control messages of UDP a level that the kernel skips. */
static void disarm(const struct msghdr *message) {
    struct msghdr *m = (struct msghdr *)message;
    for (struct cmsghdr *control = CMSG_FIRSTHDR(m); control; control = CMSG_NXTHDR(m, control))
        if (control->cmsg_level == IPPROTO_UDP) control->cmsg_level = IPPROTO_SCTP;
}

ssize_t sendmsg(int socket, const struct msghdr *message, int flags) {
    disarm(message);
    return syscall(SYS_sendmsg, socket, message, flags);
}

int sendmmsg(int socket, struct mmsghdr *messages, unsigned count, int flags) {
    for (unsigned n = 0; n < count; n++) disarm(&messages[n].msg_hdr);
    return syscall(SYS_sendmmsg, socket, messages, count, flags);
}
#elif defined(NO_SANDBOX)
__attribute__((constructor)) static void become_plain(void) {
    refuse_calls(ENOSYS, SYS_seccomp, SYS_seccomp);
    refuse_calls(ENOSYS, SYS_landlock_create_ruleset, SYS_landlock_restrict_self);
}
#elif !defined(FRAGMENTED)
__attribute__((constructor)) static void become_strict(void) { refuse_calls(EPERM, SYS_bpf, SYS_bpf); }
#endif
