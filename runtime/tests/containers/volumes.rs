//! Tests the volumes that are declared in an image.

use skep_runtime::{ContainerSpec, Runtime};

use crate::Test;
use crate::support::{run, shell, with_env};

pub(crate) const TESTS: &[Test] = &[
    ("volume_is_writable_in_a_read_only_root", volume_is_writable_in_a_read_only_root),
    ("volume_cannot_replace_a_protected_mount", volume_cannot_replace_a_protected_mount),
];

fn volume_is_writable_in_a_read_only_root() {
    with_env(async |env| {
        let mut image = env.image.clone();
        image.config.volumes = vec!["/data".to_owned(), "/var/lib/db".to_owned(), "/tmp".to_owned()];
        std::fs::write(image.layers[0].join("tmp/kept"), "").unwrap();
        let runtime = Runtime::open_bare(env.config.clone(), image).await.unwrap();
        for read_only in [false, true] {
            let script = "touch /data/x /var/lib/db/x && ls /data /var/lib/db /tmp; touch /x 2>/dev/null && echo open";
            let spec = ContainerSpec { read_only, workdir: Some("/data".to_owned()), ..shell(script) };
            let (_, output) = run(&runtime, if read_only { "b" } else { "a" }, spec).await;
            let expected = "/data:\nx\n\n/tmp:\nkept\n\n/var/lib/db:\nx\n";
            assert_eq!(output, format!("{expected}{}", if read_only { "" } else { "open\n" }));
        }
    });
}

/// `/proc/sys` contains settings of the whole machine. A program that can write there can easily
/// become root on the machine.
fn volume_cannot_replace_a_protected_mount() {
    with_env(async |env| {
        let mut image = env.image.clone();
        std::os::unix::fs::symlink("/proc", image.layers[0].join("link")).unwrap();
        image.config.volumes = ["/proc", "/link", "/", "/etc", "/sys", "/dev"].map(str::to_owned).to_vec();
        let runtime = Runtime::open_bare(env.config.clone(), image).await.unwrap();
        for (name, read_only) in [("a", false), ("b", true)] {
            // This script opens the file for writing but writes nothing.
            let script = "(: >> /proc/sys/kernel/core_pattern) 2>/dev/null && echo open; touch /x 2>/dev/null && echo root; \
                          grep -q localhost /etc/hosts && echo hosts";
            let (_, output) = run(&runtime, name, ContainerSpec { read_only, ..shell(script) }).await;
            assert_eq!(output, if read_only { "hosts\n" } else { "root\nhosts\n" });
        }
    });
}
