//! Tests which files, devices and privileges a container has.

use skep_runtime::ContainerSpec;

use crate::Test;
use crate::support::{id, run, shell, spec, with_env};

pub(crate) const TESTS: &[Test] = &[
    ("container_has_its_own_namespaces", container_has_its_own_namespaces),
    ("container_has_dockers_default_capabilities", container_has_dockers_default_capabilities),
    ("capabilities_can_be_added_and_dropped", capabilities_can_be_added_and_dropped),
    ("forbidden_system_calls_fail", forbidden_system_calls_fail),
    ("sensitive_kernel_files_are_masked", sensitive_kernel_files_are_masked),
    ("read_only_root_cannot_be_written", read_only_root_cannot_be_written),
    ("writes_do_not_change_the_image", writes_do_not_change_the_image),
    ("user_name_is_looked_up_in_the_image", user_name_is_looked_up_in_the_image),
    ("standard_files_and_devices_exist", standard_files_and_devices_exist),
    ("created_directories_belong_to_root", created_directories_belong_to_root),
    ("program_gets_its_environment_and_working_directory", program_gets_its_environment_and_working_directory),
    ("container_inherits_no_file_descriptors", container_inherits_no_file_descriptors),
    ("image_can_have_a_hundred_layers", image_can_have_a_hundred_layers),
    ("links_in_the_image_cannot_lead_out_of_the_container", links_in_the_image_cannot_lead_out_of_the_container),
    ("image_with_a_link_as_mount_point_is_refused", image_with_a_link_as_mount_point_is_refused),
    ("passwd_file_must_be_a_regular_file", passwd_file_must_be_a_regular_file),
    ("standard_streams_are_not_devices_of_the_machine", standard_streams_are_not_devices_of_the_machine),
    ("any_user_can_reopen_standard_output", any_user_can_reopen_standard_output),
    ("any_user_can_use_low_ports_and_ping", any_user_can_use_low_ports_and_ping),
    ("working_directory_must_be_in_the_container", working_directory_must_be_in_the_container),
    ("new_working_directory_belongs_to_root", new_working_directory_belongs_to_root),
    ("files_in_dev_of_the_image_are_ignored", files_in_dev_of_the_image_are_ignored),
    ("image_with_an_oversized_passwd_file_is_refused", image_with_an_oversized_passwd_file_is_refused),
    #[cfg(target_arch = "x86_64")]
    ("container_can_run_32_bit_programs", container_can_run_32_bit_programs),
    #[cfg(target_arch = "x86_64")]
    ("socketcall_works_only_without_af_alg", socketcall_works_only_without_af_alg),
    ("container_cannot_change_the_skep_binary", container_cannot_change_the_skep_binary),
];

fn container_has_its_own_namespaces() {
    with_env(async |env| {
        let runtime = env.open().await;
        let info = runtime.create(id("a"), spec(&["sleep", "1000"])).await.unwrap();
        let link = |pid: &str, kind: &str| std::fs::read_link(format!("/proc/{pid}/ns/{kind}")).unwrap();
        let pid = info.pid.unwrap().to_string();
        for kind in ["pid", "mnt", "uts", "ipc", "net", "cgroup"] {
            assert_ne!(link(&pid, kind), link("self", kind), "{kind}");
        }
        let (_, output) = run(&runtime, "b", shell("echo $$; hostname; cat /proc/self/cgroup")).await;
        assert!(output.starts_with("1\nb\n"), "{output}");
        assert!(output.lines().skip(2).all(|l| l.ends_with(":/")), "{output}");
    });
}

async fn status(env: &crate::support::TestEnv, spec: ContainerSpec, name: &str) -> String {
    run(&env.open().await, name, ContainerSpec { args: vec!["cat".to_owned(), "/proc/self/status".to_owned()], ..spec })
        .await
        .1
}

fn field<'a>(status: &'a str, name: &str) -> &'a str {
    status.lines().find_map(|l| l.strip_prefix(name)).map(str::trim).unwrap_or_default()
}

fn container_has_dockers_default_capabilities() {
    with_env(async |env| {
        let text = status(&env, ContainerSpec::default(), "a").await;
        for (name, expected) in [
            ("CapInh:", "0000000000000000"),
            ("CapPrm:", "00000000a80425fb"),
            ("CapEff:", "00000000a80425fb"),
            ("CapBnd:", "00000000a80425fb"),
            ("CapAmb:", "0000000000000000"),
            ("NoNewPrivs:", "0"),
            ("Seccomp:", "2"),
            ("SigBlk:", "0000000000000000"),
            ("SigIgn:", "0000000000000000"),
            ("Umask:", "0022"),
        ] {
            assert_eq!(field(&text, name), expected, "{name}");
        }
        let user = ContainerSpec { user: Some("app".to_owned()), ..ContainerSpec::default() };
        let text = status(&env, user, "b").await;
        assert_eq!((field(&text, "CapEff:"), field(&text, "CapBnd:")), ("0000000000000000", "00000000a80425fb"));
    });
}

fn capabilities_can_be_added_and_dropped() {
    with_env(async |env| {
        let spec = ContainerSpec {
            cap_add: vec!["NET_ADMIN".to_owned()],
            cap_drop: vec!["ALL".to_owned()],
            ..ContainerSpec::default()
        };
        assert_eq!(field(&status(&env, spec, "a").await, "CapEff:"), "0000000000001000");
    });
}

fn forbidden_system_calls_fail() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "mount -t tmpfs x /tmp; echo $?; unshare -U true; echo $?";
        let (_, output) = run(&runtime, "a", shell(script)).await;
        assert!(!output.lines().any(|l| l == "0"), "{output}");
        assert_eq!(output.matches("ermi").count(), 2, "{output}");
    });
}

fn sensitive_kernel_files_are_masked() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "for f in kcore keys timer_list latency_stats sched_debug; do test -e /proc/$f && head -c 1 /proc/$f; done; \
                      ls /sys/firmware /proc/acpi /proc/scsi 2>/dev/null | grep -v :; \
                      echo 1 > /proc/sys/kernel/panic; touch /sys/x; touch /sys/fs/cgroup/x";
        let (_, output) = run(&runtime, "a", shell(script)).await;
        let told: Vec<&str> = output.lines().filter(|l| !l.is_empty()).collect();
        assert!(told.len() == 3 && told.iter().all(|l| l.contains("Read-only file system")), "{output}");
    });
}

fn read_only_root_cannot_be_written() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script =
            "touch /x; for f in hosts hostname resolv.conf; do echo >> /etc/$f; done; touch /dev/shm/y && echo shm";
        let spec = ContainerSpec { read_only: true, ..shell(script) };
        let (_, output) = run(&runtime, "a", spec).await;
        assert!(output.matches("Read-only file system").count() == 4 && output.contains("shm"), "{output}");
        let spec = shell("for f in hosts hostname resolv.conf; do echo x >> /etc/$f; done; cat /etc/hostname");
        assert_eq!(run(&runtime, "b", spec).await.1, "b\nx\n");
        // As in Docker, a missing working directory is created even if the root is read-only.
        let workdir = Some("/made/here".to_owned());
        let spec = ContainerSpec { read_only: true, workdir, ..shell("pwd; touch x || echo sealed") };
        let (_, output) = run(&runtime, "c", spec).await;
        assert!(output.contains("/made/here") && output.contains("sealed"), "{output}");
    });
}

fn writes_do_not_change_the_image() {
    with_env(async |env| {
        let runtime = env.open().await;
        let (_, output) = run(&runtime, "a", shell("echo new > /etc/passwd && cat /etc/passwd")).await;
        assert_eq!(output, "new\n");
        let layer = std::fs::read_to_string(env.image.layers[0].join("etc/passwd")).unwrap();
        assert!(layer.starts_with("root:"));
    });
}

fn user_name_is_looked_up_in_the_image() {
    with_env(async |env| {
        let runtime = env.open().await;
        let wanted = [
            ("app", "uid=1000(app) gid=100(users) groups=29(audio),100(users)\n/home/app\n"),
            ("1000:0", "uid=1000(app) gid=0(root) groups=0(root)\n/home/app\n"),
            ("4711", "uid=4711 gid=0(root) groups=0(root)\n/\n"),
        ];
        for (number, (user, expected)) in wanted.into_iter().enumerate() {
            let spec = ContainerSpec { user: Some(user.to_owned()), ..shell("id; echo $HOME") };
            let (_, output) = run(&runtime, &format!("c{number}"), spec).await;
            assert_eq!(output, expected, "{user}");
        }
        let spec = ContainerSpec { user: Some("app".to_owned()), ..spec(&["grep", "Groups", "/proc/self/status"]) };
        let (_, output) = run(&runtime, "groups", spec).await;
        assert_eq!(output.trim(), "Groups:\t29 100", "the own group is one of them");
        for (user, told) in [("ghost", "unable to find user ghost"), ("4294967295", "must be in range 0-2147483647")] {
            let nobody = ContainerSpec { user: Some(user.to_owned()), ..shell("id") };
            let error = runtime.create(id("d"), nobody).await.unwrap_err().to_string();
            assert!(error.contains(told), "{error}");
        }
    });
}

fn standard_files_and_devices_exist() {
    with_env(async |env| {
        let runtime = env.open().await;
        let spec = ContainerSpec {
            hosts: vec!["10.9.9.9 db".to_owned()],
            dns: vec!["9.9.9.9".to_owned()],
            hostname: Some("front".to_owned()),
            ..shell(
                "cat /etc/hostname /etc/hosts /etc/resolv.conf; for n in null zero full random urandom tty; do test -c /dev/$n || echo no $n; done; \
                 echo x > /dev/null; test -d /dev/pts && test -d /dev/shm && test -d /dev/mqueue && readlink /dev/fd; cat; stat -c %a /dev/null",
            )
        };
        let (_, output) = run(&runtime, "a", spec).await;
        assert!(output.starts_with("front\n127.0.0.1\tlocalhost\n"), "{output}");
        assert!(
            output.ends_with("10.9.9.9 db\n127.0.0.1\tfront\nnameserver 9.9.9.9\n/proc/self/fd\n666\n"),
            "{output}"
        );
    });
}

fn created_directories_belong_to_root() {
    with_env(async |env| {
        std::fs::remove_dir_all(env.image.layers[0].join("etc")).unwrap();
        let runtime = env.open().await;
        let spec = ContainerSpec {
            workdir: Some("/srv/deep".to_owned()),
            ..shell("stat -c '%a %n' /etc /etc/hosts /srv /srv/deep")
        };
        let (_, output) = run(&runtime, "a", spec).await;
        assert_eq!(output, "755 /etc\n644 /etc/hosts\n755 /srv\n755 /srv/deep\n");
        let user = ContainerSpec { user: Some("4711".to_owned()), ..shell("echo x > /etc/passwd") };
        let (_, output) = run(&runtime, "b", user).await;
        assert!(output.contains("Permission denied"), "{output}");
    });
}

fn program_gets_its_environment_and_working_directory() {
    with_env(async |env| {
        let runtime = env.open().await;
        let spec = ContainerSpec {
            env: vec!["A=b c".to_owned()],
            workdir: Some("/srv/deep".to_owned()),
            ..shell("pwd; echo $A; echo $HOME; echo $PATH")
        };
        let (_, output) = run(&runtime, "a", spec).await;
        assert_eq!(output, "/srv/deep\nb c\n/root\n/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin\n");
    });
}

fn container_inherits_no_file_descriptors() {
    with_env(async |env| {
        let runtime = env.open().await;
        // Besides the standard streams, `ls` lists one descriptor for the directory that it reads.
        let (_, output) = run(&runtime, "a", spec(&["ls", "/proc/self/fd"])).await;
        assert_eq!(output, "0\n1\n2\n3\n");
    });
}

fn image_can_have_a_hundred_layers() {
    with_env(async |env| {
        let mut image = env.image.clone();
        for number in 0..100 {
            let layer = env.path().join("layers").join(format!("a-layer-with-quite-a-long-name-{number:064}"));
            std::fs::create_dir_all(&layer).unwrap();
            std::fs::write(layer.join("number"), number.to_string()).unwrap();
            image.layers.push(layer);
        }
        let runtime = skep_runtime::Runtime::open_bare(env.config.clone(), image).await.unwrap();
        let (_, output) = run(&runtime, "a", spec(&["cat", "/number"])).await;
        assert_eq!(output, "99\n");
    });
}

fn links_in_the_image_cannot_lead_out_of_the_container() {
    with_env(async |env| {
        let layer = &env.image.layers[0];
        let outside = env.path().join("outside");
        std::fs::create_dir(&outside).unwrap();
        std::os::unix::fs::symlink(&outside, layer.join("proc")).unwrap();
        std::os::unix::fs::symlink(outside.join("hosts"), layer.join("etc/hosts")).unwrap();
        std::os::unix::fs::symlink("../../../../../..", layer.join("dev")).unwrap();
        let runtime = env.open().await;
        // Ignore the result. The test only checks that no file is created outside the container.
        let _ = runtime.create(id("a"), spec(&["true"])).await;
        assert!(std::fs::read_dir(&outside).unwrap().next().is_none());
    });
}

fn image_with_a_link_as_mount_point_is_refused() {
    with_env(async |env| {
        let layer = &env.image.layers[0];
        for (name, target) in [("proc", "/"), ("proc", "."), ("dev", "/proc"), ("sys", "tmp"), ("sys", "nowhere")] {
            std::os::unix::fs::symlink(target, layer.join(name)).unwrap();
            let error = env.open().await.create(id("a"), spec(&["true"])).await.unwrap_err().to_string();
            assert!(error.contains(&format!("at /{name}: the image has a link or a file there")), "{error}");
            std::fs::remove_file(layer.join(name)).unwrap();
        }
    });
}

fn passwd_file_must_be_a_regular_file() {
    with_env(async |env| {
        let file = env.image.layers[0].join("etc/passwd");
        let names = ContainerSpec { user: Some("app".to_owned()), ..spec(&["true"]) };
        let refused = async |name: &str| {
            let error = env.open().await.create(id(name), names.clone()).await.unwrap_err().to_string();
            assert!(error.contains("unable to find user app"), "{error}");
        };
        for target in ["/dev/zero", "/proc/self/environ", "/proc/self/fd/0", "passwd", "/tmp"] {
            std::fs::remove_file(&file).unwrap();
            std::os::unix::fs::symlink(target, &file).unwrap();
            refused("a").await;
        }
        std::fs::remove_file(&file).unwrap();
        nix::unistd::mkfifo(&file, nix::sys::stat::Mode::S_IRWXU).unwrap();
        refused("b").await;
    });
}

fn standard_streams_are_not_devices_of_the_machine() {
    with_env(async |env| {
        let runtime = env.open().await;
        let of_machine = || std::os::unix::fs::MetadataExt::ino(&std::fs::metadata("/dev/null").unwrap()).to_string();
        let (_, output) =
            run(&runtime, "a", shell("cat; for fd in 0 1 2; do stat -L -c %i /proc/self/fd/$fd; done")).await;
        let inodes: Vec<&str> = output.lines().collect();
        assert!(inodes.len() == 3 && !inodes.contains(&of_machine().as_str()), "{output}");
    });
}

fn any_user_can_reopen_standard_output() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "echo out > /dev/stdout; echo err > /dev/stderr";
        let spec = ContainerSpec { user: Some("app".to_owned()), ..shell(script) };
        let (exit, output) = run(&runtime, "a", spec).await;
        let mut lines: Vec<&str> = output.lines().collect();
        lines.sort_unstable();
        assert_eq!((exit.code, lines), (0, vec!["err", "out"]));
    });
}

fn any_user_can_use_low_ports_and_ping() {
    with_env(async |env| {
        let runtime = env.open().await;
        let script = "cat /proc/sys/net/ipv4/ip_unprivileged_port_start /proc/sys/net/ipv4/ping_group_range";
        let (_, output) = run(&runtime, "a", shell(script)).await;
        assert_eq!(output, "0\n0\t2147483647\n");
        let admin =
            ContainerSpec { cap_add: vec!["NET_ADMIN".to_owned()], ..shell("cat /proc/sys/net/ipv4/ip_forward") };
        assert_eq!(run(&runtime, "b", admin).await.1, "1\n", "VPN servers look for it");
    });
}

fn working_directory_must_be_in_the_container() {
    with_env(async |env| {
        // Open a descriptor without the close-on-exec flag, so that the processes of the runtime
        // could inherit it.
        let outside = env.path().join("outside");
        std::fs::create_dir(&outside).unwrap();
        let leaked = nix::fcntl::open(&outside, nix::fcntl::OFlag::O_RDONLY, nix::sys::stat::Mode::empty()).unwrap();
        let runtime = env.open().await;
        let numbers = (0..20).map(|number| format!("/proc/self/fd/{number}"));
        let leaked = std::os::fd::AsRawFd::as_raw_fd(&leaked);
        let made = [format!("/proc/self/fd/{leaked}/srv/new"), "/proc/1/root/srv/new".to_owned()];
        for path in numbers.chain(made) {
            let user = Some("1234".to_owned());
            let spec = ContainerSpec { workdir: Some(path.clone()), user, ..spec(&["true"]) };
            let error = runtime.create(id("a"), spec).await.unwrap_err().to_string();
            assert!(error.contains("enter the working directory"), "{path}: {error}");
        }
        assert!(std::fs::read_dir(&outside).unwrap().next().is_none());
    });
}

fn new_working_directory_belongs_to_root() {
    with_env(async |env| {
        std::os::unix::fs::symlink("/srv", env.image.layers[0].join("link")).unwrap();
        std::fs::create_dir(env.image.layers[0].join("srv")).unwrap();
        let workdir = Some("/link/deep/../deeper".to_owned());
        let user = Some("app".to_owned());
        let spec = ContainerSpec { workdir, user, ..shell("readlink -f .; stat -c '%u %g %a' .") };
        let (_, output) = run(&env.open().await, "a", spec).await;
        assert_eq!(output, "/srv/deeper\n0 0 755\n");
    });
}

fn files_in_dev_of_the_image_are_ignored() {
    with_env(async |env| {
        let layer = &env.image.layers[0];
        std::fs::create_dir_all(layer.join("dev/pts")).unwrap();
        for (name, target) in
            [("null", "/etc/group"), ("ptmx", "/etc/group"), ("console", "/etc/group"), ("pts/0", "/etc")]
        {
            std::os::unix::fs::symlink(target, layer.join("dev").join(name)).unwrap();
        }
        let script = "echo lost > /dev/null; head -c 1 /proc/timer_list; echo x > /proc/timer_list; readlink /dev/ptmx; \
                      test -e /dev/console || echo none; ls /dev/pts; head -n 1 /etc/group; stat -c %a /etc/group";
        let (_, output) = run(&env.open().await, "a", shell(script)).await;
        assert_eq!(output, "pts/ptmx\nnone\nptmx\nroot:x:0:\n644\n");
    });
}

fn image_with_an_oversized_passwd_file_is_refused() {
    with_env(async |env| {
        let file = env.image.layers[0].join("etc/passwd");
        let runtime = env.open().await;
        let app = || ContainerSpec { user: Some("app".to_owned()), ..spec(&["id", "-u"]) };
        let line = "app:x:1000:100::/home/app:/bin/sh\n";
        std::fs::write(&file, format!("{}\n{line}", "#".repeat(5 << 20))).unwrap();
        assert_eq!(run(&runtime, "a", app()).await.1, "1000\n");
        // If the runtime read only the first 10 MiB of this file, it would cut off the last line,
        // and the program would get a wrong user id.
        std::fs::write(&file, format!("{}\n{line}", "#".repeat((10 << 20) - 9))).unwrap();
        let error = runtime.create(id("b"), app()).await.unwrap_err().to_string();
        assert!(error.contains("/etc/passwd of the image has more than 10 MiB"), "{error}");
        std::fs::File::create(&file).unwrap().set_len(1 << 40).unwrap();
        runtime.create(id("b"), app()).await.unwrap_err();
    });
}

#[cfg(target_arch = "x86_64")]
fn container_can_run_32_bit_programs() {
    with_env(async |env| {
        let program = env.image.layers[0].join("bin/small");
        std::fs::write(&program, program_with_32_bits()).unwrap();
        std::fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        let (exit, output) = run(&env.open().await, "a", spec(&["small"])).await;
        assert_eq!((exit.code, output.as_str()), (7, "32\n"));
    });
}

#[cfg(target_arch = "x86_64")]
fn socketcall_works_only_without_af_alg() {
    use nix::sys::socket::{AddressFamily, SockFlag, SockType, socket};
    with_env(async |env| {
        for (name, family, kind) in [("inet", 2, 1), ("alg", 38, 5)] {
            // Pushes the arguments, calls `socketcall`, and exits with the sign bit of the result.
            let call = [0x6a, 0, 0x6a, kind, 0x6a, family, 0x89, 0xe1, 0x6a, 1, 0x5b, 0x6a, 102, 0x58, 0xcd, 0x80];
            let exit = [0xc1, 0xe8, 31, 0x93, 0xcd, 0x80];
            let program = env.image.layers[0].join("bin").join(name);
            std::fs::write(&program, elf_with_32_bits(&[&call[..], &exit].concat())).unwrap();
            std::fs::set_permissions(&program, std::os::unix::fs::PermissionsExt::from_mode(0o755)).unwrap();
        }
        let runtime = env.open().await;
        assert_eq!(run(&runtime, "alg", spec(&["alg"])).await.0.code, 1);
        let refusal = socket(AddressFamily::Alg, SockType::SeqPacket, SockFlag::SOCK_CLOEXEC, None).err();
        let unconfined = ContainerSpec { apparmor: "unconfined".to_owned(), ..spec(&["inet"]) };
        let code = run(&runtime, "inet", unconfined).await.0.code;
        assert_eq!(code, i32::from(refusal != Some(nix::errno::Errno::EAFNOSUPPORT)));
        // Some kernels ignore AppArmor's rules for networks, but that of `tests/vm` obeys them.
        if std::env::var_os("SKEP_REQUIRE_APPARMOR_PARSER").is_some() {
            assert_eq!(run(&runtime, "confined", spec(&["inet"])).await.0.code, 0);
        }
    });
}

/// The address of the first instruction in a program for i386.
#[cfg(target_arch = "x86_64")]
const CODE_START: u32 = 0x0804_8000 + 84;

/// Returns a program for i386 that prints `32` and exits with 7. *Source:* elf(5).
#[cfg(target_arch = "x86_64")]
fn program_with_32_bits() -> Vec<u8> {
    let mut code = vec![0xb8, 4, 0, 0, 0, 0xbb, 1, 0, 0, 0, 0xb9];
    let text_at = CODE_START + 34;
    code.extend(text_at.to_le_bytes());
    code.extend([0xba, 3, 0, 0, 0, 0xcd, 0x80, 0xb8, 1, 0, 0, 0, 0xb3, 7, 0xcd, 0x80, 0x90, 0x90, 0x90]);
    code.extend(b"32\n");
    elf_with_32_bits(&code)
}

#[cfg(target_arch = "x86_64")]
fn elf_with_32_bits(code: &[u8]) -> Vec<u8> {
    let base = CODE_START - 84;
    let size = 84 + u32::try_from(code.len()).unwrap();
    let head = [0x7f, b'E', b'L', b'F', 1, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 2, 0, 3, 0];
    let words = [1, CODE_START, 52, 0, 0, 0x0020_0034, 1, 0, 1, 0, base, base, size, size, 5, 0x1000];
    [&head[..], &words.map(u32::to_le_bytes).concat(), code].concat()
}

fn container_cannot_change_the_skep_binary() {
    with_env(async |env| {
        let runtime = env.open().await;
        let init = runtime.create(id("a"), spec(&["true"])).await.unwrap().pid.unwrap();
        // This file is Skep's binary. A program in the container can open it too, but must not be
        // able to change it.
        let binary = std::fs::File::open(format!("/proc/{init}/exe")).unwrap();
        let flags = nix::sys::statvfs::fstatvfs(&binary).unwrap().flags();
        assert!(flags.contains(nix::sys::statvfs::FsFlags::ST_RDONLY));
    });
}
