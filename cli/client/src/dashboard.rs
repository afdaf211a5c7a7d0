//! `skep dashboard`: serves the dashboard on this machine, with the rights of this command.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Context;
use clap::Args;
use skep_dashboard::Dashboard;
use skep_proto::pb;
use tokio::net::TcpListener;
use tonic::Code;

use crate::connect::Daemon;
use crate::output::print;

/// The default port, so that bookmarks stay valid.
const PORT: u16 = 7537;

/// Flags of `dashboard`.
#[derive(Args, Clone, Debug)]
pub(crate) struct DashboardFlags {
    /// Loopback address to listen on (default: 127.0.0.1:7537, or a free port)
    #[arg(long, value_name = "IP:PORT", value_parser = loopback)]
    listen: Option<SocketAddr>,
}

fn loopback(text: &str) -> Result<SocketAddr, &'static str> {
    let address: SocketAddr =
        text.replace("localhost:", "127.0.0.1:").parse().map_err(|_| "write it as 127.0.0.1:PORT")?;
    if !address.ip().is_loopback() {
        return Err("the pages are not encrypted, so use 127.0.0.1; other machines can use `skep daemon --api-addr`");
    }
    Ok(address)
}

/// Serves until a signal ends the process.
///
/// # Errors
/// If the daemon is no manager or refuses the token, or if the port is in use.
pub(crate) async fn run(daemon: &Daemon, flags: &DashboardFlags) -> anyhow::Result<()> {
    // A missing quorum is no error here, because the pages explain it.
    if let Err(status) = daemon.rights().get_caller(pb::GetCallerRequest {}).await
        && status.code() != Code::Unavailable
    {
        return Err(status.into());
    }
    let addresses: Vec<SocketAddr> = flags.listen.map_or_else(
        || [PORT, 0].map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port))).to_vec(),
        |address| vec![address],
    );
    let listener = TcpListener::bind(&*addresses)
        .await
        .with_context(|| format!("listen on {}; choose another port with --listen", addresses[0]))?;
    let address = listener.local_addr().context("read the address of the dashboard")?;
    daemon.follow_managers();
    let (channel, authorization) = daemon.parts();
    let authorization = authorization.as_deref().map(str::parse).transpose()?;
    let (dashboard, mut codes) = Dashboard::with_codes(channel, authorization);
    let link = move |code: &str| format!("  http://{address}/ui/login?code={code}\n");
    print(&format!("The dashboard runs until you press Ctrl+C. This link logs in once:\n{}", link(&codes.borrow())))?;
    tokio::spawn(async move {
        while codes.changed().await.is_ok() {
            // The dashboard also works if its output is closed.
            let _ = print(&format!("A browser has logged in. The link for the next one:\n{}", link(&codes.borrow())));
        }
    });
    dashboard.serve(listener).await.context("serve the dashboard")?;
    Ok(())
}
