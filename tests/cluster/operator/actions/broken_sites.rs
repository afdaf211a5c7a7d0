//! Releases whose backend breaks the site behind its proxy, and the deploys that follow them.

use std::time::Duration;

use serde_json::{Value, json};

use super::Outcome;
use crate::operator::knowledge::Operator;
use crate::operator::project::service;
use crate::operator::shop::request;
use crate::operator::site::Client::{Docker, Skep};
use crate::operator::site::MANAGER;
use crate::support::{SOON, wait_for};

const PROXY: &str = "nc -ll -p 80 -e nc -w 5 api 80 &\ntrap 'exit 0' TERM; sleep 1000000 & wait";

const BACKEND: &str = r#"nc -ll -p 80 -e sh -c \
  'while read line && [ ${#line} -gt 1 ]; do :; done; printf "HTTP/1.0 $STATUS Status\r\nContent-Length: 0\r\n\r\n"' &
trap 'exit 0' TERM; sleep 1000000 & wait"#;

impl Operator {
    /// Each deploy warns until the site answers again, whatever it changes.
    pub(super) fn deploy_over_broken_backend(&mut self) -> Outcome {
        let stack = self.site.hosts[MANAGER].is_available().then(|| format!("kiosk{}", self.number()))?;
        self.harmless(Skep, &self.kiosk_files(&stack, 200, 0));
        self.wait_for_backend(&stack);
        self.must_fail_with_500(&format!("{} --no-rollback", self.kiosk_files(&stack, 500, 0)));
        if self.dice.coin() {
            let client = self.client();
            self.harmless(client, &format!("service scale -d {stack}_worker=1"));
        }
        let later = self.run(Skep, &self.kiosk_files(&stack, 500, 2));
        assert!(later.code == 0 && later.err.contains("got 500"), "seed {}: {later:?}", self.seed);
        match self.dice.coin() {
            true => self.harmless(Skep, &format!("stack rollback --to 1 {stack}")),
            false => self.harmless(Skep, &self.kiosk_files(&stack, 200, 1)),
        };
        self.expect_status(&stack, "200");
        self.remove_stack(&stack, &stack);
        Some(true)
    }

    /// Docker updates all services, in any order, and the route must judge the backend among them.
    pub(super) fn release_failing_backend_with_docker(&mut self) -> Outcome {
        let stack = self.site.hosts[MANAGER].is_available().then(|| format!("kiosk{}", self.number()))?;
        let (action, reason) = self.dice.pick([("pause", "failed requests"), ("rollback", "was rolled back")])?;
        let changes_all = self.dice.coin();
        let attached = |operator: &Self, status: u32| {
            let mut services = kiosk(&stack, status, 1);
            for service in services.as_object_mut().unwrap().values_mut() {
                service["deploy"]["update_config"]["failure_action"] = json!(action);
                service["environment"]["RELEASE"] = json!(if changes_all { status } else { 0 }.to_string());
            }
            format!("{} --detach=false", operator.deploy_files(&stack, &[json!({"services": services})], &stack))
        };
        self.harmless(Docker, &attached(self, 200));
        self.wait_for_backend(&stack);
        let result = self.run(Docker, &attached(self, 500));
        assert!(result.code == 1 && result.err.contains(reason), "seed {}: {result:?}", self.seed);
        self.wait_for_backend(&stack);
        self.harmless(Docker, &attached(self, 204));
        self.expect_status(&stack, "204");
        self.remove_stack(&stack, &stack);
        Some(true)
    }

    /// Only a site that has had an answer can fail a release.
    fn wait_for_backend(&self, stack: &str) {
        wait_for("the good backend", SOON, || (self.status_of(stack)? == "200").then_some(()));
    }

    fn status_of(&self, stack: &str) -> Option<String> {
        let response = request(&self.site, MANAGER, (&format!("{stack}.test"), "/"), Duration::from_secs(10)).ok()?;
        response.split(' ').nth(1).map(str::to_owned)
    }

    fn expect_status(&self, stack: &str, status: &str) {
        assert_eq!(self.status_of(stack).as_deref(), Some(status), "seed {}", self.seed);
    }

    fn must_fail_with_500(&self, line: &str) {
        let result = self.run(Skep, line);
        assert!(result.code == 1 && result.err.contains("got 500"), "seed {}: {result:?}", self.seed);
    }

    fn kiosk_files(&self, stack: &str, status: u32, workers: u32) -> String {
        self.deploy_files(stack, &[json!({"services": kiosk(stack, status, workers)})], stack)
    }
}

/// Returns a proxy, a backend that answers with a status, and some workers.
fn kiosk(stack: &str, status: u32, workers: u32) -> Value {
    let mut web = service(PROXY);
    web["deploy"]["labels"] = json!({"skep.http": format!("{stack}.test:80,tls=off")});
    let mut api = service(BACKEND);
    api["environment"] = json!({"STATUS": status.to_string()});
    let mut worker = service("trap 'exit 0' TERM; sleep 1000000 & wait");
    worker["deploy"]["replicas"] = json!(workers);
    json!({"web": web, "api": api, "worker": worker})
}
