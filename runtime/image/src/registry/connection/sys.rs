//! Configures the name lookup of the C library so that it is safe in a static binary.

/// Limits the name lookup of this process to the files in `/etc` and DNS. Call this function before
/// the process starts other threads.
///
/// The limit prevents a crash. By default, the C library loads a module, such as
/// `libnss_resolve.so` or `libnss_myhostname.so`, for each service in `/etc/nsswitch.conf`. A
/// static binary crashes if it loads a module that was built for another version of the C library.
#[cfg_attr(
    all(target_env = "gnu", target_feature = "crt-static"),
    expect(unsafe_code, reason = "the function of the C library has no safe wrapper")
)]
pub fn use_builtin_name_lookup() {
    #[cfg(all(target_env = "gnu", target_feature = "crt-static"))]
    {
        // *Source*: nss.h of the GNU C library.
        unsafe extern "C" {
            fn __nss_configure_lookup(database: *const libc::c_char, services: *const libc::c_char) -> libc::c_int;
        }
        let files = [c"passwd", c"group", c"shadow", c"initgroups", c"services"].map(|database| (database, c"files"));
        for (database, services) in files.into_iter().chain([(c"hosts", c"files dns")]) {
            // SAFETY: both arguments are constant strings with a zero byte at the end, and the
            // function copies them.
            if unsafe { __nss_configure_lookup(database.as_ptr(), services.as_ptr()) } != 0 {
                tracing::warn!("the C library may load modules of another version for the name lookup");
            }
        }
    }
}
