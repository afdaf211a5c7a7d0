//! Logs pipelines and people in at a real OpenID provider.

use std::fs;
use std::io::{BufRead, BufReader, Read};
use std::os::unix::process::CommandExt;
use std::process::{Command, Stdio};

use crate::dashboard::browser::{Browser, ProcessGroup, has_browser};
use crate::remote::{finish, has};
use crate::support::swarm::Swarm;
use crate::support::{CommandResult, Machine, SKEP, SOON, can_run, wait_for};

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

const STACK: &str = "services: {web: {image: skep/hello, deploy: {update_config: {monitor: 1ms}}}}";

/// A swarm whose managers have their own certificate, and a provider beside it.
struct LoginSite {
    provider: Option<ProcessGroup>,
    swarm: Swarm,
    origin: String,
    /// A manager that does not lead, if there is one.
    server: usize,
    files: tempfile::TempDir,
}

impl LoginSite {
    fn start(managers: usize) -> Self {
        assert!(Command::new(format!("{ROOT}/tests/cluster/logins/prepare")).status().unwrap().success());
        let files = tempfile::tempdir_in(format!("{ROOT}/target/oidc")).unwrap();
        let path = |name| files.path().join(name).display().to_string();
        let own = rcgen::generate_simple_self_signed(["10.99.0.1".to_owned()]).unwrap();
        fs::write(path("ca.pem"), own.cert.pem()).unwrap();
        fs::write(path("key.pem"), own.signing_key.serialize_pem()).unwrap();
        fs::write(path("secret"), "a secret/+&\n").unwrap();
        fs::write(path("stack.yml"), STACK).unwrap();
        fs::write(path("provider.mjs"), include_str!("logins/provider.mjs")).unwrap();
        let options =
            ["addr=0.0.0.0:2378".to_owned(), format!("cert={}", path("ca.pem")), format!("key={}", path("key.pem"))];
        let swarm =
            Swarm::with(managers, 0, |machine| machine.options.extend(options.iter().map(|it| format!("--api-{it}"))));
        let server = (swarm.leader() + 1) % managers;
        let mut site = Self { provider: None, swarm, origin: "https://10.99.0.1:8443".to_owned(), server, files };
        let redirect = format!("{}/ui/login", site.dashboard());
        let mut node = site.command(&[
            &format!("{ROOT}/target/oidc/node"),
            "provider.mjs",
            &site.origin,
            "ca.pem",
            "key.pem",
            &redirect,
            "http://localhost:7538/",
        ]);
        site.provider =
            Some(ProcessGroup(node.process_group(0).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap()));
        assert!(site.swarm.network.run(&["ip", "link", "set", "lo", "up"]).status.success());
        wait_for("the provider", SOON, || site.get("/actions/keys").contains("RSA").then_some(()));
        site
    }

    fn manager(&self) -> &Machine {
        &self.swarm.machines[self.server]
    }

    fn dashboard(&self) -> String {
        format!("https://{}:2378", self.manager().address)
    }

    fn command(&self, words: &[&str]) -> Command {
        let mut command = self.swarm.network.command(words);
        command.current_dir(&self.files).stdin(Stdio::null()).env_remove("CI");
        command.env_remove("ACTIONS_ID_TOKEN_REQUEST_URL").env("SKEP_CONFIG", self.files.path());
        command.envs([("CURL_CA_BUNDLE", "ca.pem"), ("no_proxy", "*"), ("SKEP_HOST", &self.dashboard())]);
        command
    }

    fn get(&self, path: &str) -> String {
        let url = format!("{}{path}", self.origin);
        finish(&mut self.command(&["curl", "-sm", "30", "--oauth2-bearer", "runner-secret", &url])).out
    }

    fn admin(&self, line: &str) -> CommandResult {
        self.manager().skep(&line.split(' ').collect::<Vec<_>>())
    }

    /// Creates a rule, and returns its text.
    fn rule(&self, flags: &str) -> String {
        let ca = self.files.path().join("ca.pem");
        self.admin(&format!("token create {flags} --issuer-ca {}", ca.display())).ok().trim().to_owned()
    }

    fn skep(&self, token: &str, line: &str) -> Command {
        let mut command = self.command(&["timeout", "120", SKEP]);
        command.args(line.split(' ')).env("SKEP_TOKEN", token);
        command
    }

    fn job(&self, token: &str, branch: &str, line: &str) -> Command {
        let mut command = self.skep(token, line);
        command.env("ACTIONS_ID_TOKEN_REQUEST_URL", format!("{}/actions/token?branch={branch}", self.origin));
        command.env("ACTIONS_ID_TOKEN_REQUEST_TOKEN", "runner-secret");
        command
    }
}

#[test]
fn only_the_pipeline_of_its_branch_gets_the_rights_of_a_rule() {
    if !can_run() {
        return;
    }
    let mut site = LoginSite::start(2);
    let flags = format!("--role deployer --stack shop --issuer {}/actions --claim repository_id=123", site.origin);
    has(&site.admin(&format!("token create ci {flags}")).refused(1), "with --issuer-ca FILE");
    let ci = site.rule(&format!("ci {flags} --claim ref=refs/heads/main"));
    let job = |branch, line| finish(&mut site.job(&ci, branch, line));
    job("main", "stack deploy -c stack.yml shop").ok();
    has(&job("main", "stack deploy -c stack.yml bank").refused(1), "limited to the stack shop");
    has(&job("topic", "stack rm shop").refused(1), r#"has ref "refs/heads/topic", which the rule does not allow"#);
    has(&site.admin("audit -f kind=refusal").ok(), "refs/heads/topic");
    has(&site.admin("audit -f actor=ci -f action=DeployStack").ok(), "token:ci:acme/shop/deploy.yml@refs/heads/main");

    site.get("/actions/rotate");
    let passed = |audience: &str| {
        let answer: serde_json::Value =
            serde_json::from_str(&site.get(&format!("/actions/token?branch=main&audience={audience}"))).unwrap();
        finish(site.skep(&ci, "token login --print").env("SKEP_ID_TOKEN", answer["value"].as_str().unwrap()))
    };
    has(&passed("other").refused(1), r#"has the audience "other""#);
    let login = passed(&ci).ok();
    let other_swarm = format!("SKEP-LOGIN-{}-ci", "0".repeat(50));
    has(&finish(&mut site.job(&other_swarm, "main", "stack ls")).refused(1), "no identity was sent");
    has(&passed(&other_swarm).refused(1), "it was not sent");

    let mut logs = site.job(&ci, "main", "service logs -f shop_web");
    let mut logs = ProcessGroup(logs.process_group(0).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().unwrap());
    logs.0.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
    site.provider = None;
    finish(&mut site.skep(&login, "stack ps shop")).ok();
    site.admin("token rm ci").ok();
    assert_eq!(logs.0.wait().unwrap().code(), Some(1));
    finish(&mut site.skep(&login, "stack ps shop")).refused(1);
}

fn sign_in(browser: &Browser<'_>, user: &str) {
    browser.type_into("input[@name='login']", user);
    browser.type_into("input[@name='password']", "any\n");
    browser.click("form", "Continue");
}

#[test]
fn person_of_its_group_logs_in_to_the_dashboard_and_the_command_line() {
    if !can_run() || !has_browser() {
        return;
    }
    let site = LoginSite::start(1);
    let flags = format!(
        "--issuer {} --scope groups --client-secret-file {}",
        site.origin,
        site.files.path().join("secret").display()
    );
    let staff = site.rule(&format!("staff --role operator {flags} --claim groups=ops"));
    site.rule(&format!("chiefs --role admin {flags} --claim groups=chiefs"));
    let browser = Browser::start(&site.swarm.network);
    browser.open(&format!("{}/ui/nodes", site.dashboard()));
    browser.click("form", "Log in as staff with 10.99.0.1:8443");
    sign_in(&browser, "ops-1");
    browser.wait_until("the nodes", |text| text.contains("token:staff:ops-1@example.com") && text.contains("Leader"));

    has(&finish(&mut site.skep(&staff, "node ls")).refused(1), "run `skep token login`");
    let mut login = site.skep(&staff, "token login");
    let mut login = ProcessGroup(login.env("BROWSER", "true").process_group(0).stderr(Stdio::piped()).spawn().unwrap());
    let link = BufReader::new(login.0.stderr.as_mut().unwrap()).lines().nth(2).unwrap().unwrap();
    browser.open(link.trim());
    assert!(login.0.wait().unwrap().success());
    has(&finish(&mut site.skep(&staff, "node ls")).ok(), "Leader");

    browser.open(&site.dashboard());
    browser.see("token:staff:");
    site.admin("token rm staff:ops-1@example.com").ok();
    has(&finish(&mut site.skep(&staff, "node ls")).refused(1), "your login has ended");
    browser.click("form", "Log in as chiefs with 10.99.0.1:8443");
    browser.see(r#"ops-1@example.com has groups "ops, all", which the rule does not allow"#);
    browser.click("form", "Log in as chiefs with 10.99.0.1:8443");
    sign_in(&browser, "chiefs-1");
    browser.see("token:chiefs:chiefs-1@example.com");
    let logins = || site.admin("token ls --format {{.Logins}}").ok();
    has(&logins(), "chiefs-1");
    browser.click("footer", "Log out");
    wait_for("the end of the login", SOON, || (!logins().contains("chiefs-1")).then_some(()));
    browser.open(&format!("{}/ui/login?code=stolen&state=foreign", site.dashboard()));
    browser.see("This tab has not begun that login");
}
