//! Shows the deploys that a look of a follower causes, and reports their results.

use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use skep_proto::model::Moment;
use skep_proto::model::follow::follow_command;
use skep_proto::pb::followers_client::FollowersClient;
use skep_proto::pb::{self, FollowState};
use tokio::time::sleep_until;

use super::lists::list;
use crate::connect::Daemon;
use crate::error::{self, CommandError, timed_out};
use crate::exit::Exit;
use crate::format::progress::Screen;
use crate::output::{draw_progress, now, print, print_to_stderr, progress_output};
use crate::wait::{PollPauses, WaitFlags, retry_after_delay};

/// A command begins each line of its error with this text.
const ERROR_PREFIX: &str = "skep: ";

/// A warning names so many branches without room.
const NAMED_MAX: usize = 10;

/// The command names a job that has run for this time.
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// What a command has asked of a follower.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FollowGoal {
    /// The stack runs the head of its branch.
    Head,
    /// It runs the settings, perhaps with a commit that a user has chosen.
    Settings,
    /// Like `Settings`, but the head may fail again afterwards.
    Variables,
    /// It runs the commit that has waited, if there was one.
    NextCommit,
}

/// The wait of one command.
struct FollowWait<'a> {
    daemon: &'a Daemon,
    goal: FollowGoal,
    has_named_job: bool,
    /// A follower, or one of its previews.
    name: &'a str,
    is_quiet: bool,
    asked: &'a pb::AskedLook,
    /// The end of the printed output, if the command names one stack and the managers send its log.
    printed: Option<pb::FollowerLogRequest>,
}

/// Names the changed variables, and waits for the answer to a look.
pub(super) async fn await_deploys(
    daemon: &Daemon,
    (name, goal): (&str, FollowGoal),
    flags: &WaitFlags,
    asked: &pb::AskedLook,
) -> anyhow::Result<Exit> {
    if let Some(names) = asked.variables.as_ref().filter(|it| it.all().next().is_some() && !flags.quiet) {
        print(&format!("Variables: {names}\n"))?;
    }
    if flags.detach {
        return Ok(Exit::Done);
    }
    let mut wait = FollowWait { daemon, goal, has_named_job: false, name, is_quiet: flags.quiet, asked, printed: None };
    let follower = tokio::select! {
        follower = wait.await_answer() => follower?,
        () = sleep_until(flags.deadline()) => {
            return Err(timed_out(format!("failed to wait for stack {name}: the time is over; its follower continues")));
        }
        _ = tokio::signal::ctrl_c() => {
            print("Operation continuing in background.\nUse `skep stack ls` to check progress.\n")?;
            return Ok(Exit::Failed);
        }
    };
    if !follower.error.is_empty() {
        let message = format!("{}; the follower keeps looking until `skep stack unfollow`", follower.error);
        return Err(CommandError { exit: Exit::Failed, message }.into());
    }
    wait.report(&follower).map(|()| Exit::Done)
}

impl FollowWait<'_> {
    /// Returns the stacks of a follower that the command names.
    fn named<'f>(&self, follower: &'f pb::Follower) -> Vec<&'f pb::FollowedStack> {
        let means_all = follower.name.eq_ignore_ascii_case(self.name);
        follower.stacks.iter().filter(|entry| means_all || entry.stack == self.name).collect()
    }

    /// Shows the stacks of a follower until it has ended a look, and the deploys that the look causes.
    async fn await_answer(&mut self) -> anyhow::Result<pb::Follower> {
        let (mut screen, mut tries, mut last_lines) = (Screen::new(progress_output()), 0, Vec::new());
        let is_pattern = self.name.contains('*');
        let mut has_looked = false;
        let mut pauses = PollPauses::default();
        loop {
            let found = match list(self.daemon).await {
                Ok(all) => all.into_iter().find(|follower| follower.name == self.asked.follower),
                Err(status) => {
                    retry_after_delay(&mut tries, status).await?;
                    continue;
                }
            };
            let mut follower =
                found.with_context(|| format!("wait for stack {}: its follower was removed", self.name))?;
            let is_seen = follower.answered.max(follower.seen) >= self.asked.number;
            has_looked |= is_seen && follower.error.is_empty();
            // A later look that fails does not end a deploy that has begun.
            if has_looked && self.named(&follower).iter().all(|it| it.state() != FollowState::Waiting) {
                follower.error.clear();
            }
            let entries = self.named(&follower);
            // One stack does not wait for other previews. A newer commit may have arrived since the answer.
            let is_answered = if is_pattern { follower.answered >= self.asked.number } else { is_seen };
            let is_busy = |it: &&pb::FollowedStack| matches!(it.state(), FollowState::Waiting | FollowState::Deploying);
            let is_over = is_answered && (!follower.error.is_empty() || !entries.iter().any(is_busy));
            let shown = entries.iter().copied().filter(|it| !is_pattern || it.state() != FollowState::NoRoom);
            let mut lines = Vec::from_iter(shown.filter_map(progress_line));
            if is_over && lines.is_empty() && follower.error.is_empty() {
                lines.push(format!("{}: no branch has a recent commit", self.name));
            }
            let single = entries.first().filter(|_| !is_pattern);
            if let Some(entry) = single.filter(|it| !is_busy(it) && it.ended_at >= self.asked.at) {
                self.print_output(entry).await?;
            }
            if is_pattern && !self.is_quiet {
                draw_progress(&mut screen, &lines)?;
            } else if !self.is_quiet && lines != last_lines && (is_seen || entries.iter().any(is_busy)) {
                lines.iter().try_for_each(|line| print(&format!("{line}\n")))?;
                last_lines = lines;
            }
            if let Some(entry) = single.filter(|it| it.state() == FollowState::Deploying) {
                self.print_output(entry).await?;
                self.name_slow_job(entry)?;
            }
            if is_over {
                return Ok(follower);
            }
            tries = 0;
            pauses.next().await;
        }
    }

    fn name_slow_job(&mut self, entry: &pb::FollowedStack) -> anyhow::Result<()> {
        let slow = entry.wait.as_ref().filter(|it| !it.job.is_empty() && now().since(Moment(it.since)) > SILENCE_MAX);
        if let Some(wait) = slow
            && !std::mem::replace(&mut self.has_named_job, true)
        {
            let (what, way_out) = wait.describe(&entry.stack, now());
            print_to_stderr(&format!("NOTICE: {what}; {way_out}"))?;
        }
        Ok(())
    }

    /// Prints the new lines of a deploy. Its error is left to the end of the command.
    async fn print_output(&mut self, entry: &pb::FollowedStack) -> anyhow::Result<()> {
        let request = pb::FollowerLogRequest { stack: entry.stack.clone(), ..self.printed.clone().unwrap_or_default() };
        // The result has the end of the log in any case.
        let Ok(log) = FollowersClient::new(self.daemon.channel()).get_follower_log(request).await else {
            return Ok(());
        };
        let pb::FollowerLog { stack, run, offset, text, .. } = log.into_inner();
        if run != entry.ended_at {
            self.printed = Some(pb::FollowerLogRequest { stack, run, offset: offset + text.len() as u64 });
            self.print_lines(&String::from_utf8_lossy(&text))?;
        }
        Ok(())
    }

    fn print_lines(&self, text: &str) -> anyhow::Result<()> {
        for line in text.lines().filter(|line| !line.starts_with(ERROR_PREFIX)) {
            if line.starts_with("NOTICE: ") || line.starts_with("WARNING: ") {
                print_to_stderr(line)?;
            } else if !self.is_quiet {
                print(&format!("{line}\n"))?;
            }
        }
        Ok(())
    }

    /// Prints the output that is still missing. Fails unless each named stack has reached the goal.
    fn report(&self, follower: &pb::Follower) -> anyhow::Result<()> {
        let (entries, is_pattern) = (self.named(follower), self.name.contains('*'));
        for entry in &entries {
            let is_new = entry.ended_at >= self.asked.at;
            if entry.has_failed() && (self.is_quiet || self.printed.is_none()) && entry.log.contains(ERROR_PREFIX) {
                entry.log.lines().filter(|line| !line.starts_with(ERROR_PREFIX)).try_for_each(print_to_stderr)?;
            } else if is_new && entry.exit_code == 0 && self.printed.is_none() {
                // The builds of several previews would hide their addresses.
                let lines = entry.log.lines().filter(|line| !is_pattern || !is_of_build(line));
                self.print_lines(&Vec::from_iter(lines).join("\n"))?;
            }
        }
        let is_ending =
            |entry: &pb::FollowedStack| matches!(entry.state(), FollowState::Dormant | FollowState::Removing);
        let (waiting, judged): (Vec<_>, Vec<_>) = entries
            .into_iter()
            .filter(|entry| !is_pattern || entry.has_failed() || !is_ending(entry))
            .partition(|entry| is_pattern && entry.state() == FollowState::NoRoom);
        if !waiting.is_empty() {
            let mut names = Vec::from_iter(waiting.iter().take(NAMED_MAX).map(|entry| entry.branch.clone()));
            names.extend((waiting.len() > NAMED_MAX).then(|| format!("and {} more", waiting.len() - NAMED_MAX)));
            let branches = names.join(", ");
            print_to_stderr(&format!("WARNING: these branches wait for room, which --max-previews gives: {branches}"))?;
        }
        if judged.is_empty() && !is_pattern {
            bail!("deploy stack {}: its branch is gone", self.name);
        }
        let (met, judged): (Vec<_>, Vec<_>) = judged.into_iter().partition(|entry| self.notice(entry).is_some());
        met.iter().filter_map(|it| self.notice(it)).try_for_each(|text| print_to_stderr(&format!("NOTICE: {text}")))?;
        error::all(judged.into_iter().filter_map(|entry| failure(entry, self.goal)).collect())
    }

    /// Returns the notice for a stack that has reached the goal, although it does not run the head of its branch.
    fn notice(&self, entry: &pb::FollowedStack) -> Option<String> {
        let (stack, commit) = (&entry.stack, entry.short_commit());
        let changed = Vec::from_iter(self.asked.variables.iter().flat_map(pb::VariableNames::all));
        let is_released = !changed.is_empty() && changed.iter().all(|it| !entry.unreleased_variables.contains(it));
        match self.goal {
            FollowGoal::Variables if is_released && entry.has_failed() && entry.head.is_none() => Some(format!(
                "{stack} runs the variables, but commit {commit} has failed again; see `skep stack follow {stack} --logs`"
            )),
            FollowGoal::Variables if entry.state() == FollowState::Deployed && entry.head.is_some() => {
                let rest = if entry.pause.is_some() { "its follower stays paused".to_owned() } else { way_back(entry) };
                Some(format!("{stack} runs the variables with commit {commit}; {rest}"))
            }
            FollowGoal::NextCommit if entry.state() == FollowState::Replaced || entry.head.is_some() => {
                Some(format!("{stack} stays as it is until the next commit; {}", way_back(entry)))
            }
            _ => None,
        }
    }
}

/// Returns the command that deploys a head that does not run, and warns of it.
fn way_back(entry: &pb::FollowedStack) -> String {
    let (head, command) = (entry.head.as_ref().map_or(&entry.commit, |it| &it.commit), follow_command(&entry.stack));
    format!("`{command} --redeploy` brings back commit {head:.12}, which was rolled back, cancelled or replaced")
}

/// Returns whether a line has the form `SERVICE #STEP TEXT`.
fn is_of_build(line: &str) -> bool {
    line.split(' ').nth(1).is_some_and(|word| word.starts_with('#'))
}

fn progress_line(entry: &pb::FollowedStack) -> Option<String> {
    let pb::FollowedStack { stack, author, subject, .. } = entry;
    let commit =
        if author.is_empty() { String::new() } else { format!(" {} ({author}: {subject})", entry.short_commit()) };
    (entry.state() != FollowState::Dormant).then(|| format!("{stack}: {}{commit}", entry.release_text()))
}

/// Returns the error for a stack that has not reached a goal.
fn failure(entry: &pb::FollowedStack, goal: FollowGoal) -> Option<anyhow::Error> {
    let (stack, commit) = (&entry.stack, entry.short_commit());
    let exit = [Exit::RolledBack, Exit::TimedOut].into_iter().find(|it| u32::from(*it) == entry.exit_code);
    let exit = exit.unwrap_or(Exit::Failed);
    match entry.state() {
        _ if entry.has_failed() => {
            // Each line gets this prefix again.
            let errors = Vec::from_iter(entry.log.lines().filter_map(|line| line.strip_prefix(ERROR_PREFIX)));
            let message = if errors.is_empty() { entry.log.clone() } else { errors.join("\n") };
            let login = format!("({} --registry-auth HOST)", follow_command(stack));
            Some(CommandError { exit, message: message.replace("(skep login)", &login) }.into())
        }
        FollowState::Deployed if entry.head.is_none() || goal != FollowGoal::Head => entry
            .stale_files()
            .map(|(reason, advice)| anyhow!("deploy all files of commit {commit}: {reason}; {advice}")),
        FollowState::Deployed | FollowState::Replaced => {
            let redeploy = way_back(entry);
            let (why, way_out) = match &entry.pause {
                // After `service rollback`, the services run different commits.
                Some(pause)
                    if pause.is_rollback
                        && goal != FollowGoal::Head
                        && (entry.has_service_rollback || entry.running_commit.is_empty()) =>
                {
                    let way = format!(
                        "`skep stack rollback --to REVISION {stack}` with a good one from `skep stack history {stack}`, \
                         followed by `skep stack env apply {stack}`, releases them"
                    );
                    (pause.reason(), way)
                }
                Some(pause) if entry.waiting_commit().is_some() => {
                    (pause.reason(), format!("`{}` deploys it", pause.resume_command()))
                }
                Some(pause) => (pause.reason(), redeploy),
                None if entry.cancelled_by.is_empty() => {
                    ("a user has replaced it, and this stays until the next commit".to_owned(), redeploy)
                }
                None => (format!("{} has cancelled it", entry.cancelled_by), redeploy),
            };
            let stored = if matches!(goal, FollowGoal::Settings | FollowGoal::Variables) {
                "the settings are stored but not released, and "
            } else {
                ""
            };
            Some(anyhow!("run the newest commit in stack {stack}: {why}; {stored}{way_out}"))
        }
        _ => Some(anyhow!("deploy commit {commit} of stack {stack}: its state is \"{}\"", entry.release_text())),
    }
}
