//! The flags of `service create` and `service update` for soft constraints, affinities, platforms,
//! generic resources, priorities and moves. This file does no I/O.

use std::time::Duration;

use clap::{Args, ValueEnum};
use skep_proto::model::{Affinity, GenericResource, Placement, Platform, Strategy, TaskSpec};

use crate::error::usage;
use crate::flags::placement::constraint;
use crate::flags::values::read_all;
use crate::format::units::parse_duration;

/// The flags that take a single value. If the user omits a flag, its value in the spec does not
/// change.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct PlacementSettings {
    /// Whether tasks go to the emptiest node or to the fullest node with room (default: spread)
    #[arg(long, value_enum, value_name = "STRATEGY")]
    placement_strategy: Option<StrategyArg>,
    /// A task that fits on no node stops tasks with a lower priority (default: 0)
    #[arg(long, value_name = "NUMBER")]
    priority: Option<u32>,
    /// Whether a task may start on another node without its data, if the node with its volumes or
    /// host paths is away (default: never)
    #[arg(long,  value_name = "never|after=DURATION", value_parser = parse_data_wait)]
    start_without_data: Option<DataWait>,
    /// Move tasks to less loaded nodes automatically, at most once per this interval (0: never)
    #[arg(long, value_name = "DURATION", value_parser = parse_duration)]
    rebalance_every: Option<Duration>,
}

/// The flags of `service create` that set the placement lists.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct PlacementLists {
    /// Prefer nodes that satisfy this constraint
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_pref: Vec<String>,
    /// Run only on nodes with a task of this service; with :soft, prefer such nodes
    #[arg(long, value_name = "SERVICE[:soft]")]
    affinity: Vec<String>,
    /// Never run on a node with a task of this service; with :soft, avoid such nodes
    #[arg(long, value_name = "SERVICE[:soft]")]
    anti_affinity: Vec<String>,
    /// Run only on nodes with one of these platforms, such as linux/arm64
    #[arg(long, value_name = "OS/ARCH")]
    platform: Vec<String>,
    /// Reserve units of a generic resource, such as gpu=1
    #[arg(long, value_name = "KIND=NUMBER")]
    generic_resource: Vec<String>,
}

/// The flags of `service update` that add or remove elements of the placement lists.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct PlacementEdits {
    /// Add a soft constraint
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_pref_add: Vec<String>,
    /// Remove a soft constraint
    #[arg(long, value_name = "CONSTRAINT")]
    constraint_pref_rm: Vec<String>,
    /// Add or update an affinity to a service
    #[arg(long, value_name = "SERVICE[:soft]")]
    affinity_add: Vec<String>,
    /// Add or update an anti-affinity to a service
    #[arg(long, value_name = "SERVICE[:soft]")]
    anti_affinity_add: Vec<String>,
    /// Remove the affinity or anti-affinity to a service
    #[arg(long, visible_alias = "anti-affinity-rm", value_name = "SERVICE")]
    affinity_rm: Vec<String>,
    /// Add a platform
    #[arg(long, value_name = "OS/ARCH")]
    platform_add: Vec<String>,
    /// Remove a platform
    #[arg(long, value_name = "OS/ARCH")]
    platform_rm: Vec<String>,
    /// Add or update a generic resource
    #[arg(long, value_name = "KIND=NUMBER")]
    generic_resource_add: Vec<String>,
    /// Remove a generic resource
    #[arg(long, value_name = "KIND")]
    generic_resource_rm: Vec<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, ValueEnum)]
enum StrategyArg {
    Spread,
    Binpack,
}

/// The value of `--start-without-data`: how long a task waits for its data. `None` means for ever.
#[derive(Clone, Copy, Debug)]
struct DataWait(Option<Duration>);

fn parse_data_wait(text: &str) -> Result<DataWait, String> {
    if text == "never" {
        return Ok(DataWait(None));
    }
    let span = text.strip_prefix("after=").ok_or("the value must be never or after=DURATION, such as after=10m")?;
    parse_duration(span).map(|after| DataWait(Some(after))).map_err(|error| error.to_string())
}

impl PlacementSettings {
    /// Writes the values of the given flags into the placement rules.
    pub(super) fn apply(&self, placement: &mut Placement) {
        placement.strategy = match self.placement_strategy {
            Some(StrategyArg::Spread) => Strategy::Spread,
            Some(StrategyArg::Binpack) => Strategy::Binpack,
            None => placement.strategy,
        };
        placement.priority = self.priority.unwrap_or(placement.priority);
        placement.volume_move_after = self.start_without_data.map_or(placement.volume_move_after, |given| given.0);
        if let Some(every) = self.rebalance_every {
            placement.rebalance_every = (!every.is_zero()).then_some(every);
        }
    }
}

impl PlacementLists {
    /// Adds the values of the flags to the lists in the spec.
    ///
    /// # Errors
    /// If the value of a flag is invalid.
    pub(super) fn apply(&self, task: &mut TaskSpec) -> anyhow::Result<()> {
        task.placement.preferred = read_all(&self.constraint_pref, constraint)?;
        task.placement.affinities = affinities(&self.affinity, &self.anti_affinity).collect();
        task.placement.platforms = read_all(&self.platform, platform)?;
        task.generic_reservations = read_all(&self.generic_resource, generic_resource)?;
        Ok(())
    }
}

impl PlacementEdits {
    /// Removes and adds list elements. Returns a message for each attempt to remove an element that
    /// does not exist.
    ///
    /// # Errors
    /// If the value of a flag is invalid.
    pub(super) fn apply(&self, task: &mut TaskSpec) -> anyhow::Result<Vec<String>> {
        let (placement, mut missing) = (&mut task.placement, Vec::new());
        let gone = read_all(&self.constraint_pref_rm, constraint)?.iter().map(ToString::to_string).collect();
        let added = read_all(&self.constraint_pref_add, constraint)?;
        missing.extend(edit(&mut placement.preferred, ToString::to_string, ("soft constraint", gone), added));
        let gone = affinities(&self.affinity_rm, &[]).map(|rule| rule.service).collect();
        let added = affinities(&self.affinity_add, &self.anti_affinity_add).collect();
        missing.extend(edit(&mut placement.affinities, |rule| rule.service.clone(), ("affinity", gone), added));
        let gone = read_all(&self.platform_rm, platform)?.iter().map(ToString::to_string).collect();
        let added = read_all(&self.platform_add, platform)?;
        missing.extend(edit(&mut placement.platforms, ToString::to_string, ("platform", gone), added));
        let gone = ("generic resource", self.generic_resource_rm.clone());
        let added = read_all(&self.generic_resource_add, generic_resource)?;
        missing.extend(edit(&mut task.generic_reservations, |it| it.kind.clone(), gone, added));
        Ok(missing)
    }
}

/// Removes elements by key, then adds the new elements. A new element replaces an element with the
/// same key. Returns a message for each key that could not be removed because it does not exist.
fn edit<T>(list: &mut Vec<T>, key: fn(&T) -> String, (kind, gone): (&str, Vec<String>), added: Vec<T>) -> Vec<String> {
    let has_key = |item: &T, wanted: &str| key(item).eq_ignore_ascii_case(wanted);
    let missing = gone.iter().filter(|wanted| !list.iter().any(|item| has_key(item, wanted)));
    let messages = missing.map(|wanted| format!("no {kind} {wanted:?}, so none was removed")).collect();
    list.retain(|item| !gone.iter().any(|wanted| has_key(item, wanted)));
    for new in added {
        match list.iter().position(|item| has_key(item, &key(&new))) {
            Some(index) => list[index] = new,
            None => list.push(new),
        }
    }
    messages
}

fn affinities<'a>(with: &'a [String], against: &'a [String]) -> impl Iterator<Item = Affinity> {
    let all = with.iter().map(|text| (text, false)).chain(against.iter().map(|text| (text, true)));
    all.map(|(text, is_anti)| {
        let soft = text.strip_suffix(":soft");
        Affinity { service: soft.unwrap_or(text).to_owned(), is_anti, is_soft: soft.is_some() }
    })
}

fn platform(text: &str) -> anyhow::Result<Platform> {
    text.parse().map_err(|error| usage(format!("failed to {error}")))
}

fn generic_resource(text: &str) -> anyhow::Result<GenericResource> {
    let pair = text.split_once('=').and_then(|(kind, count)| Some(GenericResource::counted(kind, count.parse().ok()?)));
    pair.ok_or_else(|| usage(format!("failed to use {text:?} as a generic resource: write KIND=NUMBER, as in gpu=1")))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Debug, Parser)]
    struct TestCommand {
        #[command(flatten)]
        lists: PlacementLists,
        #[command(flatten)]
        edits: PlacementEdits,
    }

    #[test]
    fn placement_rules_can_be_edited() {
        let line = "x --affinity db --anti-affinity batch:soft --generic-resource gpu=1 --platform linux/arm64 \
                    --anti-affinity-add DB --affinity-rm batch --generic-resource-add GPU=2 --platform-rm linux/amd64";
        let (flags, mut task) = (TestCommand::parse_from(line.split_whitespace()), TaskSpec::default());
        flags.lists.apply(&mut task).unwrap();
        assert_eq!(task.placement.affinities[1], Affinity { service: "batch".into(), is_anti: true, is_soft: true });
        assert_eq!(flags.edits.apply(&mut task).unwrap(), ["no platform \"linux/amd64\", so none was removed"]);
        assert_eq!(task.placement.affinities, [Affinity { service: "DB".into(), is_anti: true, is_soft: false }]);
        assert_eq!(task.generic_reservations, [GenericResource::counted("GPU", 2)]);
        assert!(generic_resource("gpu=a").is_err());
    }
}
