//! Tests `login` and `logout` with Docker's configuration file and with a credential helper.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use super::assert_exit_code;
use super::fake::{CommandResult, DaemonState, FakeDaemon};

/// Runs a command with `input` as its standard input. The command stores its credentials in a test
/// directory, and looks for credential helpers in the same directory.
fn run(fake: &FakeDaemon, line: &str, input: &str) -> CommandResult {
    let home = fake.path("docker");
    let mut command = fake.command(line);
    command.env("DOCKER_CONFIG", &home).env("PATH", &home).stdin(Stdio::piped());
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    CommandResult::from(child.wait_with_output().unwrap())
}

#[test]
fn login_stores_only_accepted_credentials() {
    let fake = FakeDaemon::start(DaemonState::default());
    let config = fake.path("docker/config.json");
    let refused = run(&fake, "login -u me --password-stdin reg.io", "wrong\n");
    assert_exit_code(&refused, 1);
    assert_eq!(refused.err, "skep: failed to log in to reg.io: it refuses the password\n");
    assert!(!config.exists());
    let accepted = run(&fake, "login -u me --password-stdin https://reg.io/v2/", "secret\n");
    assert_exit_code(&accepted, 0);
    assert_eq!(accepted.out, "Login Succeeded\n");
    assert!(accepted.err.contains("stored unencrypted"), "{accepted:?}");
    let text = fs::read_to_string(&config).unwrap();
    assert_eq!(text, "{\n\t\"auths\": {\n\t\t\"reg.io\": {\n\t\t\t\"auth\": \"bWU6c2VjcmV0\"\n\t\t}\n\t}\n}");
    assert_eq!(run(&fake, "logout reg.io", "").out, "Removing login credentials for reg.io\n");
    assert_eq!(run(&fake, "logout reg.io", "").out, "Not logged in to reg.io\n");
}

#[test]
fn password_is_stored_by_the_credential_helper() {
    let fake = FakeDaemon::start(DaemonState::default());
    let home = fake.path("docker");
    fs::create_dir(&home).unwrap();
    fs::write(home.join("config.json"), r#"{"credsStore": "test"}"#).unwrap();
    let helper = home.join("docker-credential-test");
    let script = format!(
        "#!/bin/sh\ncd {}\ncase $1 in store) /bin/cat >kept;; erase) /bin/rm kept;;\n\
         get) if [ -e kept ]; then /bin/cat kept; else echo credentials not found in native keychain; exit 1; fi;; esac\n",
        home.display()
    );
    // Write the script in another process. If the test process opened the script for writing, a
    // child process of another test could inherit the file descriptor. The kernel would then refuse
    // to run the script (ETXTBSY).
    let source = home.join("script");
    fs::write(&source, script).unwrap();
    assert!(Command::new("install").args([&source, &helper]).status().unwrap().success());
    let result = run(&fake, "login -u me --password-stdin reg.io", "secret");
    assert_eq!((result.out.as_str(), result.err.as_str()), ("Login Succeeded\n", ""));
    let kept = fs::read_to_string(home.join("kept")).unwrap();
    assert_eq!(kept, r#"{"ServerURL":"reg.io","Username":"me","Secret":"secret"}"#);
    assert!(!fs::read_to_string(home.join("config.json")).unwrap().contains("auth\""));
    assert_eq!(run(&fake, "logout reg.io", "").out, "Removing login credentials for reg.io\n");
    assert!(!home.join("kept").exists());
}

#[test]
fn missing_credential_helper_does_not_stop_a_command() {
    let fake = FakeDaemon::start(DaemonState::default());
    fs::create_dir(fake.path("docker")).unwrap();
    fs::write(fake.path("docker/config.json"), r#"{"credsStore": "gone"}"#).unwrap();
    let result = run(&fake, "service create --detach --name web reg.io/web", "");
    assert_exit_code(&result, 0);
    assert!(
        result.err.contains("WARNING: no login is used for reg.io; failed to run docker-credential-gone"),
        "{result:?}"
    );
    assert_exit_code(&run(&fake, "service create --detach --with-registry-auth --name db reg.io/db", ""), 1);
}
