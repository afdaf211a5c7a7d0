//! Tests the program that has only the client, as an unprivileged user on a laptop.

use std::process::Command;

use super::assert_has;
use super::site::{SshMachine, SshSite};
use crate::releases::images;
use crate::support::{CommandResult, SOON, can_run, client_only_program, wait_for, wait_for_value};

/// Puts the binary for the machines beside the client, as the archive does.
const BUNDLE: &str = r#"name=skep-linux-$(dpkg --print-architecture); mkdir -p /opt/skep/libexec/skep; cd /opt/skep/libexec/skep
    cp /in/skep "$name"; printf "$MARK" >>"$name"; sha256sum "$name" >SHA256SUMS"#;

/// The operator's machine, on which the user ann has the client.
struct Laptop<'a>(&'a SshMachine);

impl<'a> Laptop<'a> {
    fn new(site: &'a SshSite) -> Self {
        let mut strip = Command::new("strip");
        CommandResult::of(
            strip.arg("-o").arg(site.shared.path().join("client")).arg(client_only_program()).output().unwrap(),
        )
        .ok();
        let script = "install -D /in/client /opt/skep/bin/skep; ln -sf /opt/skep/bin/skep /usr/local/sbin/skep
            sed -i '/^ann:/s,::/:,::/home/ann:,' /etc/passwd; mkdir -p /home/ann; cp -r /root/.ssh /home/ann
            echo 'User root' >>/home/ann/.ssh/config; chown -R ann /home/ann";
        site.operator.sh(script).ok();
        Self(&site.operator)
    }

    fn sh(&self, script: &str) -> CommandResult {
        let user = "HOME=/home/ann setpriv --reuid 1000 --regid 100 --clear-groups";
        self.0.sh(&format!("cd /home/ann; {user} sh -ec '{}'", script.replace('\'', r"'\''")))
    }

    /// Binaries with different marks are different versions for `swarm upgrade`.
    fn unpack_release(&self, mark: &str) {
        self.0.sh(&format!("MARK={mark}; {BUNDLE}")).ok();
    }
}

#[test]
fn client_without_a_binary_for_the_machine_copies_that_of_a_manager() {
    if !can_run() {
        return;
    }
    let site = SshSite::new(2);
    let laptop = Laptop::new(&site);
    assert_has(
        &laptop.sh("skep node add 10.99.0.11").refused(1),
        &["/opt/skep/libexec/skep/skep-linux-", "is missing"],
    );
    super::install_by_hand(&site.servers[0], "/in/skep");
    site.servers[0].sh(&format!("skep {}", super::INIT)).ok();
    laptop.sh("skep -H ssh://10.99.0.11 node add 10.99.0.12").ok();
    site.servers[1].sh("{ cat /in/skep; echo; } | cmp - /usr/local/bin/skep").ok();
}

#[test]
#[ignore = "takes about 5 minutes"]
fn laptop_replaces_its_first_machine_upgrades_and_opens_a_database_with_one_context() {
    if !can_run() {
        return;
    }
    images::prepare();
    let mut site = SshSite::new(3);
    let files = concat!(env!("CARGO_MANIFEST_DIR"), "/target/releases/postgres.tar");
    std::fs::copy(files, site.shared.path().join("postgres.tar")).unwrap();
    let laptop = Laptop::new(&site);
    laptop.unpack_release("1");
    laptop.sh("skep node add --manager ssh://10.99.0.11 ssh://ann@10.99.0.12 ssh://10.99.0.13").ok();
    let first = site.servers[0].sh("skep node inspect self --format '{{.ID}}'").ok();

    site.network.cable(site.servers[0].machine(), false);
    site.servers[0].power_off();
    let laptop = Laptop(&site.operator);
    let nodes = "skep node ls --format '{{.Hostname}} {{.Status}}'";
    wait_for_value("the loss", "m1 Down\nm2 Ready\nm3 Ready\n", || laptop.sh(nodes).out);
    let id = site.servers[1].sh("skep import /in/postgres.tar database").ok();
    let image = format!("database@{}", id.trim());
    let start = "su postgres -c \"initdb --no-sync -A trust /tmp/db; echo host all all all trust >>/tmp/db/pg_hba.conf; \
                 exec postgres -D /tmp/db -h 0.0.0.0 -k /tmp\"";
    let create = "skep service create --no-resolve-image --name db --constraint node.hostname==m2";
    laptop.sh(&format!("{create} --health-cmd 'pg_isready -h 127.0.0.1' --health-interval 2s --health-start-period 2m {image} sh -c '{start}'")).ok();

    site.servers[0].reinstall(site.shared.path());
    site.network.cable(site.servers[0].machine(), true);
    let laptop = Laptop(&site.operator);
    let removal = format!("skep node rm --force {}", first.trim());
    assert_has(&laptop.sh("skep node add --manager ssh://10.99.0.11 2>&1").ok(), &[&removal]);
    laptop.sh(&removal).ok();
    assert_eq!(laptop.sh(nodes).ok(), "m1 Ready\nm2 Ready\nm3 Ready\n");

    laptop.unpack_release("2");
    assert_has(&laptop.sh("skep swarm upgrade").ok(), &["Upgraded 3 of 3 nodes."]);
    for server in &site.servers {
        assert_eq!(server.sh("tail -c 1 /proc/$(cat /run/skep.pid)/exe").ok(), "2");
    }

    laptop.sh("skep port-forward db 15432:5432 >forward.log 2>&1 &").ok();
    let query = "psql -h 127.0.0.1 -p 15432 -U postgres -Atc 'SELECT 6 * 7'";
    assert_eq!(wait_for("psql", SOON, || laptop.sh(query).ok_unless(&["Connection refused"])), "42\n");
    assert_eq!(laptop.sh("skep context ls -q").ok(), "default\nm1\n");
}
