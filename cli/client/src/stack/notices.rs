//! Prints the notices of a deploy that the users of its stack have not seen yet. The managers remember them.

use skep_compose::Remark;
use skep_proto::model::stack::notice_id;
use skep_proto::pb;

use crate::output::print_to_stderr;

/// The notices that a command has found itself. The default prints all.
#[derive(Debug, Default)]
pub(super) struct Notices {
    known: Vec<u64>,
    found: Vec<u64>,
    /// The services that the stack has before the deploy.
    services: Vec<String>,
}

fn orphan_notice(service: &str) -> String {
    format!("the service {service} is not in the files; --prune removes it")
}

impl Notices {
    /// Returns the notices for the next deploy of a stack.
    pub(super) fn of(progress: &pb::StackProgress) -> Self {
        let services = progress.services.iter().map(|it| it.name.clone()).collect();
        Self { known: progress.known_notices.clone(), found: Vec::new(), services }
    }

    /// Adds a fact, and returns whether it is new.
    fn add(&mut self, fact: &str) -> bool {
        self.found.push(notice_id(fact));
        !self.known.contains(&notice_id(fact))
    }

    /// Prints a text after its `level`, unless it is known.
    pub(super) fn print(&mut self, text: &str, level: &str) -> anyhow::Result<()> {
        if !self.found.contains(&notice_id(text)) && self.add(text) {
            print_to_stderr(&format!("{level}: {text}"))
        } else {
            Ok(())
        }
    }

    /// Prints the new remarks on the files. Each edit changes their lines, so only the number of equal ones counts.
    pub(super) fn print_remarks(&mut self, remarks: &[Remark]) -> anyhow::Result<()> {
        for remark in remarks {
            let count = remarks.iter().filter(|other| other.message == remark.message).count();
            if self.add(&format!("{count} {}", remark.message)) {
                print_to_stderr(&format!("NOTICE: {remark}"))?;
            }
        }
        Ok(())
    }

    /// Returns the part of a deploy that lets the managers remember these notices, and those about orphans.
    pub(super) fn seen(&self, files: &pb::StackSpec) -> pb::SeenNotices {
        let orphans = self.services.iter().filter(|name| files.services.iter().all(|it| it.name() != *name));
        let ids = self.found.iter().copied().chain(orphans.map(|name| notice_id(&orphan_notice(name))));
        pb::SeenNotices { ids: ids.collect() }
    }

    /// Names the services that a deploy has kept, although its files lack them.
    pub(super) fn name_orphans(&mut self, plan: &pb::StackPlan) -> anyhow::Result<()> {
        let mut orphans = plan.steps.iter().filter(|step| step.action() == pb::StackAction::Orphan);
        orphans.try_for_each(|step| self.print(&orphan_notice(&step.name), "NOTICE"))
    }
}
