//! Keeps the site up for a trial, and follows the orders of the script `control`.

use std::fs;
use std::process::Command;

use crate::Result;
use crate::cluster::{Cluster, NODES};
use crate::machine::{address, hostname, output};

/// Prints how to use the site, and returns after the order `down`.
pub(crate) fn serve(cluster: &Cluster) -> Result<()> {
    let (orders, answers) = (cluster.dir.join("orders"), cluster.dir.join("answers"));
    output(Command::new("mkfifo").arg(&orders).arg(&answers))?;
    println!(
        "
The site stays up, and its visitors go on. Use it as root, from another terminal:

  site={dir}/control
  $site user                    # a shell on the user's machine, beside compose.yaml and .env
  $site user skep service ls    # or one command there
  $site user curl -s -H 'Host: web.test' {first}    # also app.test, api.test and admin.test, up to {last}
  $site publish 100             # push the release shop:100
  $site user env WEB=100 skep stack deploy shop
  $site user skep node reboot   # the user can log in to each node as root
  $site ssh n2 skep ps          # a command or a shell on a node
  $site off n2                  # cut the power of a machine
  $site on n2
  $site down                    # check the acknowledged writes, and remove the site; Ctrl-C only removes it
",
        dir = cluster.dir.display(),
        first = address(0),
        last = address(NODES - 1),
    );
    loop {
        let order = fs::read_to_string(&orders)?;
        let result = match order.trim().split_once(' ') {
            Some(("off", name)) => node_named(name).and_then(|node| cluster.cut_power(node)),
            Some(("on", name)) => node_named(name).and_then(|node| cluster.boot(node)),
            None if order.trim() == "down" => break,
            _ => Err(format!("there is no order `{}`", order.trim()).into()),
        };
        fs::write(&answers, result.err().map(|error| error.to_string()).unwrap_or_default())?;
    }
    Ok(fs::write(&answers, "")?)
}

fn node_named(name: &str) -> Result<usize> {
    let node = (0..NODES).find(|node| hostname(*node) == name);
    Ok(node.ok_or_else(|| format!("there is no node {name}; the nodes are n1 to n{NODES}"))?)
}
