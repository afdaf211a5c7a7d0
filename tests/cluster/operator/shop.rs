//! The shop: a web site behind a route, with a database and a job that migrates it.
//!
//! A migration is a file in the project folder `sql`. The job sends the names to the database, which keeps
//! the schema beside its rows. The site shows its version, and asks the database for the schema.

use std::collections::BTreeSet;
use std::io::{self, Read, Write};
use std::time::Duration;

use serde_json::{Value, json};

use super::project::service;
use super::site::Site;

/// The content of a migration that makes the job fail.
pub(super) const BAD_MIGRATION: &str = "error";

/// The start of the database's script. The server stores the migrations in a line, and lists all.
pub(super) const SCHEMA_SERVER: &str = r#"nc -ll -p 7000 -e sh -c \
  'cd /data; read steps; for step in $steps; do : >step-$step; done; echo schema step-*' &"#;

const MIGRATE: &str = r#"cd /sql
[ -z "$(cat *)" ]
until [ -n "$(echo * | nc -w 2 db 7000)" ]; do sleep 0.2; done"#;

const WEB: &str = r#"busybox mkdir -p /www/cgi-bin
echo $REVISION >/www/version
printf '#!/bin/sh\necho Content-Type: text/plain; echo; cat /www/version; echo | nc -w 2 db 7000' >/www/cgi-bin/state
busybox chmod +x /www/cgi-bin/state
httpd -h /www
trap 'exit 0' TERM; sleep 1000000 & wait"#;

const FAILING_WEB: &str = r#"nc -ll -p 80 -e sh -c \
  'while read line && [ ${#line} -gt 1 ]; do :; done; printf "HTTP/1.0 500 Error\r\n\r\n"' &
trap 'exit 0' TERM; sleep 1000000 & wait"#;

/// The mistake in a release.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReleaseFault {
    Crash,
    /// The program runs, and answers each request with 500.
    ServerError,
    WrongProtocol,
}

/// The code of the site.
#[derive(Clone, Copy, Debug)]
pub(super) struct Release {
    pub(super) version: u64,
    pub(super) fault: Option<ReleaseFault>,
}

impl Release {
    /// Adds the job and the site to the services of a Compose file.
    pub(super) fn add_to(self, services: &mut Value) {
        services["migrate"] = service(MIGRATE);
        services["migrate"]["deploy"] = json!({});
        services["migrate"]["restart"] = json!("no");
        services["migrate"]["volumes"] = json!(["./sql:/sql"]);
        services["migrate"]["depends_on"] = json!(["db"]);
        services["web"] = service(match self.fault {
            Some(ReleaseFault::Crash) => "exit 1",
            Some(ReleaseFault::ServerError) => FAILING_WEB,
            Some(ReleaseFault::WrongProtocol) | None => WEB,
        });
        services["web"]["environment"] = json!({"REVISION": self.version.to_string()});
        services["web"]["depends_on"] = json!({"migrate": {"condition": "service_completed_successfully"}});
        services["web"]["x-skep"] = json!({"http": [{"host": "shop.test", "port": 80, "tls": "off"}]});
        if self.fault == Some(ReleaseFault::WrongProtocol) {
            services["web"]["x-skep"]["http"][0]["protocol"] = json!("h2c");
        }
    }
}

/// The page that a visitor gets.
#[derive(Debug)]
pub(super) struct Page {
    pub(super) version: u64,
    /// The migrations that the database has, if the site has reached it.
    pub(super) schema: Option<BTreeSet<u64>>,
}

/// Visits the shop through one machine, from outside the swarm.
pub(super) fn visit(site: &Site, node: usize, asks_database: bool, patience: Duration) -> io::Result<Page> {
    let path = if asks_database { "/cgi-bin/state" } else { "/version" };
    let response = request(site, node, ("shop.test", path), patience)?;
    parse(&response).ok_or_else(|| io::Error::other(format!("{response:?}")))
}

/// Returns the whole response of any site.
pub(super) fn request(site: &Site, node: usize, (host, path): (&str, &str), patience: Duration) -> io::Result<String> {
    let mut stream = site.connect(node, 80, patience)?;
    write!(stream, "GET {path} HTTP/1.0\r\nHost: {host}\r\n\r\n")?;
    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    Ok(response)
}

fn parse(response: &str) -> Option<Page> {
    let (_, body) = response.split_once("\r\n\r\n").filter(|(head, _)| head.split(' ').nth(1) == Some("200"))?;
    let (version, schema) = body.split_once('\n')?;
    let steps = |list: &str| list.split_whitespace().filter_map(|it| it.strip_prefix("step-")?.parse().ok()).collect();
    Some(Page { version: version.parse().ok()?, schema: schema.strip_prefix("schema").map(steps) })
}
