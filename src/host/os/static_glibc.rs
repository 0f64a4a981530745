//! Name resolution in a binary with a statically linked glibc.

use std::ffi::{c_char, c_int};

unsafe extern "C" {
    fn __nss_configure_lookup(database: *const c_char, services: *const c_char) -> c_int;
}

/// Makes glibc look for host names, users and groups in the files of /etc and in DNS only. Otherwise glibc loads the
/// NSS modules that /etc/nsswitch.conf names. Modules of another glibc crash a static binary. Call this before there
/// are threads.
pub(crate) fn look_up_without_modules() {
    for (database, services) in [(c"hosts", c"files dns"), (c"passwd", c"files"), (c"group", c"files")] {
        // SAFETY: Both strings end with a zero byte and live as long as the program. No other thread
        // exists yet, so none looks up names meanwhile.
        let status = unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) };
        if status != 0 {
            eprintln!("vxmesh: warning: {database:?} lookups may load modules from a different glibc version");
        }
    }
}
