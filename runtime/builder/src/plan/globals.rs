//! The scope that all stages share: global arguments, and the names of stages, contexts and images.

use std::cell::RefCell;
use std::collections::BTreeSet;

use skep_image::oci::Platform;
use skep_image_reference::ImageReference;

use super::{External, FileSource, PlanOptions};
use crate::dockerfile::{
    Checked, Checks, Dockerfile, DockerfileError, Expander, StatementKind, TextBudget, Variables, quoted,
};

/// In this file, [`FileSource::Stage`] has the index of a stage in the Dockerfile.
pub(super) struct GlobalScope<'a> {
    pub(super) file: &'a Dockerfile,
    pub(super) options: &'a PlanOptions,
    pub(super) args: Variables,
    pub(super) budget: TextBudget,
    pub(super) checks: &'a Checks,
    /// The variables without a value that were expanded since the last check.
    pub(super) unset: RefCell<BTreeSet<String>>,
    pub(super) target: usize,
    pub(super) target_platform: Platform,
}

impl<'a> GlobalScope<'a> {
    pub(super) fn new(
        file: &'a Dockerfile,
        options: &'a PlanOptions,
        checks: &'a Checks,
    ) -> Result<Self, DockerfileError> {
        let target = find_target(file, options)?;
        let target_platform = normal(options.target_platform.as_ref().unwrap_or(&options.build_platform));
        let (mut args, budget) = (Variables::default(), TextBudget::default());
        let mut predefine = |name: &str, value: &str| {
            args.set(name, options.build_args.get(name).map_or(value, String::as_str));
        };
        predefine("TARGETSTAGE", file.stages[target].name.as_deref().unwrap_or("default"));
        for (side, platform) in [("BUILD", &normal(&options.build_platform)), ("TARGET", &target_platform)] {
            predefine(&format!("{side}PLATFORM"), &platform.to_string());
            predefine(&format!("{side}OS"), &platform.os);
            predefine(&format!("{side}OSVERSION"), "");
            predefine(&format!("{side}ARCH"), &platform.architecture);
            predefine(&format!("{side}VARIANT"), &platform.variant);
        }
        for statement in &file.globals {
            let StatementKind::Arg(declared) = &statement.kind else { continue };
            for (name, default) in declared {
                if let Some(value) = options.build_args.get(name) {
                    args.set(name, value);
                } else if let Some(default) = default {
                    let value = Expander::new(&args, &budget, file.escape).word(default);
                    args.set(name, &value.map_err(|reason| statement.lines.error(reason))?);
                }
            }
        }
        Ok(Self { file, options, args, budget, checks, unset: RefCell::default(), target, target_platform })
    }

    pub(super) fn expander<'b>(&'b self, variables: &'b Variables) -> Expander<'b> {
        Expander::new(variables, &self.budget, self.file.escape).noting(&self.unset)
    }

    pub(super) fn stage_name(&self, index: usize) -> String {
        self.file.stage_name(index)
    }

    /// Returns the platform that a stage asks for.
    pub(super) fn platform_of(&self, index: usize) -> Checked<Option<Platform>> {
        match self.expander(&self.args).flag(self.file.stages[index].platform.as_deref())? {
            Some(text) => Ok(Some(normal(&Platform::parse(&text).map_err(|error| format!("cannot {error}"))?))),
            None => Ok(self.options.target_platform.as_ref().map(normal)),
        }
    }

    /// Resolves the name after `FROM`, which sees only earlier stages.
    pub(super) fn base_of(&self, index: usize, platform: Option<&Platform>) -> Checked<FileSource> {
        let written = &self.file.stages[index].image;
        let name = self.expander(&self.args).word(written)?;
        self.resolve(&name, index, platform).map_err(|reason| {
            if written.contains('$') {
                return format!(
                    "{reason}; each variable in {} needs an ARG with a value before the first FROM",
                    quoted(written)
                );
            }
            reason
        })
    }

    /// Resolves the value of `--from`.
    pub(super) fn source(&self, name: &str) -> Checked<FileSource> {
        let count = self.file.stages.len();
        match name.parse::<usize>() {
            Ok(index) if index < count => Ok(FileSource::Stage(index)),
            Ok(index) => Err(format!("there is no stage {index}; the stages have the numbers 0 to {}", count - 1)),
            Err(_) if name.contains('$') => {
                Err(format!("the source {} cannot have variables; name it with FROM ... AS NAME first", quoted(name)))
            }
            Err(_) => self.resolve(name, count, self.options.target_platform.as_ref().map(normal).as_ref()),
        }
    }

    fn resolve(&self, name: &str, visible: usize, platform: Option<&Platform>) -> Checked<FileSource> {
        if let Some(index) = find_stage(self.file, name, visible) {
            return Ok(FileSource::Stage(index));
        }
        if name == "scratch" {
            return Ok(FileSource::Scratch);
        }
        if let Some(context) = self.context(name, platform) {
            return Ok(context);
        }
        ImageReference::parse(name)
            .map_err(|why| format!("{} is neither a stage nor an image name: {}", quoted(name), why.0))?;
        Ok(FileSource::External(External { name: name.to_owned(), is_context: false, platform: platform.cloned() }))
    }

    /// Returns the named context that replaces `name`. Bake may name one for each platform.
    pub(super) fn context(&self, name: &str, platform: Option<&Platform>) -> Option<FileSource> {
        let short = |name: &str| ImageReference::parse(name).map_or_else(|_| name.to_owned(), |it| it.to_string());
        let with_suffix = |suffix: &str| {
            self.options.contexts.iter().find(|it| it.strip_suffix(suffix).is_some_and(|it| short(it) == short(name)))
        };
        let name = with_suffix(&format!("::{}", platform.unwrap_or(&self.target_platform))).or(with_suffix(""))?;
        Some(FileSource::External(External { name: name.clone(), is_context: true, platform: platform.cloned() }))
    }

    /// Returns the time of `SOURCE_DATE_EPOCH`.
    pub(super) fn epoch(&self) -> Checked<Option<jiff::Timestamp>> {
        const NAME: &str = "SOURCE_DATE_EPOCH";
        let text = self.options.build_args.get(NAME).map(String::as_str).or(self.args.get(NAME));
        let Some(text) = text.filter(|it| !it.is_empty()) else { return Ok(None) };
        let time = text.parse().ok().and_then(|seconds| jiff::Timestamp::from_second(seconds).ok());
        time.map(Some).ok_or_else(|| format!("{NAME} must be the seconds since 1970, not {}", quoted(text)))
    }
}

fn find_stage(file: &Dockerfile, name: &str, visible: usize) -> Option<usize> {
    file.stages[..visible].iter().rposition(|stage| stage.name.as_ref().is_some_and(|it| it.eq_ignore_ascii_case(name)))
}

fn find_target(file: &Dockerfile, options: &PlanOptions) -> Result<usize, DockerfileError> {
    let Some(name) = options.target.as_ref().filter(|it| !it.is_empty()) else { return Ok(file.stages.len() - 1) };
    find_stage(file, name, file.stages.len()).ok_or_else(|| {
        let names: Vec<_> = file.stages.iter().filter_map(|stage| stage.name.as_deref()).collect();
        let advice = match names[..] {
            [] => "name a stage with FROM IMAGE AS NAME".to_owned(),
            _ => format!("the stages are {}", names.join(", ")),
        };
        DockerfileError::of_file(format!("the target stage {} could not be found; {advice}", quoted(name)))
    })
}

/// Returns a platform with the spelling that `TARGETARCH` and `TARGETVARIANT` have.
fn normal(platform: &Platform) -> Platform {
    let (architecture, variant) = match platform.normal() {
        (architecture @ "amd64", "v1") | (architecture @ "arm64", "v8" | "8") => (architecture, ""),
        other => other,
    };
    Platform { os: platform.os.clone(), architecture: architecture.to_owned(), variant: variant.to_owned() }
}
