//! The `service logs` command.

use std::time::Duration;

use clap::Args;
use skep_proto::model::Moment;
use skep_proto::pb;
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::prefix::{PrefixStyle, Prefixes};
use super::resume::PrintedLines;
use crate::connect::Daemon;
use crate::history::lines::{LineStyle, SearchFlags, matches};
use crate::history::time_of;
use crate::log::{LineAssembler, LogFlags, Tail, formatted_line, sink};
use crate::output::{Sink, now, print_to_stderr, write, zone};

/// Maximum number of consecutive attempts to reconnect a log stream. In each attempt, the daemon
/// waits a few seconds for a leader. After the last attempt, the user gets the daemon's error.
const RETRIES_MAX: u32 = 10;
/// Maximum time without a new message before the lines buffered for `--tail` are printed. Normally,
/// they are printed when the manager reports that it has sent all existing lines. The timeout
/// covers a node that hangs.
const HOLD_MAX: Duration = Duration::from_secs(10);
/// Delay between two attempts to restart a stream.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Flags of `service logs`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServiceLogsFlags {
    #[command(flatten)]
    style: ServiceLogStyle,
    /// Names or ids of services or tasks, or SERVICE.SLOT
    #[arg(required = true, value_name = "SERVICE|TASK")]
    targets: Vec<String>,
}

/// The flags that select and format the lines of `service logs` and `stack logs`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ServiceLogStyle {
    #[command(flatten)]
    log: LogFlags,
    #[command(flatten)]
    search: SearchFlags,
    #[command(flatten)]
    prefix: PrefixStyle,
    /// Later lines are left out.
    #[arg(skip)]
    until: Option<Moment>,
}

impl ServiceLogStyle {
    /// Returns the style of `skep logs`, whose lines have no prefix.
    pub(crate) fn plain(log: LogFlags, until: Option<Moment>) -> Self {
        Self { log, search: SearchFlags::default(), prefix: PrefixStyle { raw: true, ..PrefixStyle::default() }, until }
    }

    async fn prefixes(&self, daemon: &Daemon, services: &[String]) -> anyhow::Result<Prefixes> {
        Ok(Prefixes::new(self.prefix, slot_width(daemon, services).await?))
    }
}

/// Runs `service logs`.
pub(super) async fn run(daemon: &Daemon, flags: &ServiceLogsFlags) -> anyhow::Result<()> {
    let target = pb::HistoryQuery { refs: flags.targets.clone(), ..Default::default() };
    if print_past(daemon, &flags.style, target, &flags.targets).await? {
        return Ok(());
    }
    print_logs(daemon, &flags.style, &flags.targets).await.map_err(|error| match error.downcast_ref::<Status>() {
        Some(status) if status.code() == Code::NotFound => {
            Status::not_found(format!("{}; `--since 14d` also finds removed ones", status.message())).into()
        }
        _ => error,
    })
}

/// Prints the lines of `target` from the history, if the flags ask for that. Returns whether it has done so. The
/// prefixes are aligned for the slots of `services`.
pub(crate) async fn print_past(
    daemon: &Daemon,
    flags: &ServiceLogStyle,
    target: pb::HistoryQuery,
    services: &[String],
) -> anyhow::Result<bool> {
    let options = flags.log.options(now(), &zone())?;
    if !flags.search.reads_history(options) {
        return Ok(false);
    }
    let prefixes = flags.prefixes(daemon, services).await?;
    let style = LineStyle { timestamps: flags.log.timestamps, prefix: &mut |source| prefixes.prefix(source) };
    flags.search.print(daemon, target, options, style).await?;
    Ok(true)
}

/// Prints the log lines in chronological order. With `--follow`, the command continues with the
/// next leader if the connection to the current leader is lost.
///
/// # Errors
/// If a service or task does not exist, or if the stream ends with an error.
pub(crate) async fn print_logs(daemon: &Daemon, flags: &ServiceLogStyle, targets: &[String]) -> anyhow::Result<()> {
    let now = now();
    let mut options = flags.log.options(now, &zone())?;
    let until = flags.until.or(Some(Moment(time_of(flags.search.end.as_deref())?)).filter(|until| until.0 != 0));
    options.follow &= until.is_none_or(|until| until > now);
    let pattern = flags.search.pattern()?;
    let prefixes = flags.prefixes(daemon, targets).await?;
    let (lines, printed, tail) = (LineAssembler::default(), PrintedLines::new(options, now.0), tail(options, now.0));
    let mut printer =
        LogPrinter { timestamps: flags.log.timestamps, until, pattern, prefixes, lines, printed, tail, tries: 0 };
    let mut request = pb::ServiceLogsRequest { refs: targets.to_vec(), options: Some(options) };
    let mut is_resumed = false;
    while let Err(error) = printer.read(daemon, request.clone(), is_resumed).await {
        let code = error.downcast_ref::<Status>().map(Status::code);
        // A broken connection to the manager has one of the last two codes.
        let is_lost = matches!(code, Some(Code::Unavailable | Code::Unknown | Code::Cancelled));
        if is_resumed && code == Some(Code::NotFound) {
            // Some of the services or tasks were removed during the interruption. Continue with
            // those that still exist.
            request.refs = existing(daemon, &request.refs).await?;
            if request.refs.is_empty() {
                break;
            }
        } else if !options.follow || !is_lost || printer.tries >= RETRIES_MAX {
            printer.release()?;
            return Err(error);
        }
        printer.tries += 1;
        sleep(RETRY_DELAY).await;
        request.options = Some(printer.printed.resume());
        is_resumed = true;
    }
    printer.finish()
}

/// Returns the buffer for `--tail`, or `None` if no buffer is needed (for example, for `--tail 0`).
/// Each task sends its own last lines, but `--tail` limits the combined log. So the command must
/// buffer the lines of all tasks, and then keep only the last ones.
fn tail(options: pb::LogOptions, now: u64) -> Option<Tail<(Sink, Vec<u8>)>> {
    let most = usize::try_from(options.tail).ok().filter(|most| *most > 0)?;
    Some(Tail::new(most, if options.follow { now } else { u64::MAX }))
}

/// Prints the log lines of the stream.
struct LogPrinter {
    timestamps: bool,
    until: Option<Moment>,
    pattern: Option<regex::bytes::Regex>,
    prefixes: Prefixes,
    lines: LineAssembler,
    printed: PrintedLines,
    /// Lines that are held back until all existing lines have arrived.
    tail: Option<Tail<(Sink, Vec<u8>)>>,
    /// Number of consecutive attempts without a reply.
    tries: u32,
}

impl LogPrinter {
    async fn read(&mut self, daemon: &Daemon, request: pb::ServiceLogsRequest, is_resumed: bool) -> anyhow::Result<()> {
        let follows = request.options.is_some_and(|options| options.follow);
        let mut stream = daemon.control().service_logs(request).await?.into_inner();
        loop {
            let next = match timeout(HOLD_MAX, stream.message()).await {
                Ok(next) => next?,
                Err(_) if follows => {
                    self.release()?;
                    stream.message().await?
                }
                Err(_) => continue,
            };
            let Some(reply) = next else { return Ok(()) };
            self.tries = 0;
            self.handle(&reply, is_resumed)?;
            if follows && self.until.is_some_and(|until| reply.lines.iter().any(|line| line.at > until.0)) {
                return Ok(());
            }
        }
    }

    fn handle(&mut self, reply: &pb::ServiceLogsReply, is_resumed: bool) -> anyhow::Result<()> {
        reply.sources.iter().for_each(|source| self.prefixes.add(source));
        if !reply.warning.is_empty() {
            print_to_stderr(&format!("WARNING: {}", reply.warning))?;
        }
        for piece in &reply.lines {
            if is_resumed && !self.printed.is_new(piece) {
                continue;
            }
            if !is_resumed {
                self.printed.record(piece);
            }
            if let Some(data) = self.lines.add(piece) {
                self.show(piece.at, sink(piece.stderr), &self.prefixes.for_line(piece), &data)?;
            }
        }
        if reply.caught_up {
            self.printed.caught_up();
            self.release()?;
        }
        Ok(())
    }

    fn show(&mut self, at: u64, sink: Sink, prefix: &str, data: &[u8]) -> anyhow::Result<()> {
        if self.until.is_some_and(|until| at > until.0) || self.pattern.as_ref().is_some_and(|it| !matches(it, data)) {
            return Ok(());
        }
        let line = formatted_line(self.timestamps.then_some(at), prefix, data);
        match &mut self.tail {
            Some(tail) => tail.push(at, (sink, line)),
            None => write(sink, &line)?,
        }
        Ok(())
    }

    /// Prints the buffered lines. Later lines are printed immediately.
    fn release(&mut self) -> anyhow::Result<()> {
        let held = self.tail.take().into_iter().flat_map(Tail::into_lines);
        held.into_iter().try_for_each(|(sink, line)| write(sink, &line))
    }

    fn finish(mut self) -> anyhow::Result<()> {
        for line in self.lines.rest() {
            let prefix = self.prefixes.for_task(&line.task).unwrap_or_default();
            self.show(line.at, sink(line.stderr), &prefix, &line.data)?;
        }
        self.release()
    }
}

/// Filters a list of names or ids, and keeps those whose service or task still exists.
pub(crate) async fn existing(daemon: &Daemon, words: &[String]) -> anyhow::Result<Vec<String>> {
    let mut existing = Vec::new();
    for word in words {
        let request = pb::RefRequest { r#ref: word.clone() };
        let service = daemon.control().get_service(request.clone()).await.map(drop);
        let found = match service {
            Err(status) if status.code() == Code::NotFound => daemon.control().get_task(request).await.map(drop),
            other => other,
        };
        match found {
            Ok(()) => existing.push(word.clone()),
            Err(status) if status.code() == Code::NotFound => {}
            Err(status) => return Err(status.into()),
        }
    }
    Ok(existing)
}

/// Returns the width of the slot number in log prefixes. The width is the number of digits in the
/// highest slot number. Returns 0 if none of the given services is replicated.
async fn slot_width(daemon: &Daemon, words: &[String]) -> anyhow::Result<usize> {
    let mut widest = 0;
    for word in words {
        let request = pb::RefRequest { r#ref: word.clone() };
        match daemon.control().get_service(request).await {
            Ok(reply) => widest = widest.max(widest_slot(&reply.into_inner())),
            Err(status) if status.code() == Code::NotFound => {}
            Err(status) => return Err(status.into()),
        }
    }
    Ok(widest)
}

fn widest_slot(reply: &pb::ServiceReply) -> usize {
    let mode = reply.service.as_ref().and_then(|service| service.spec.as_ref()).and_then(|spec| spec.mode);
    match mode {
        Some(pb::service_spec::Mode::Replicated(pb::Replicated { replicas })) => replicas.to_string().len(),
        Some(pb::service_spec::Mode::ReplicatedJob(job)) => job.total_completions.to_string().len(),
        _ => 0,
    }
}
