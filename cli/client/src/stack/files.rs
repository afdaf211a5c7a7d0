//! Reads Compose files from the local disk, and implements `stack config`.

use std::env;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use anyhow::Context;
use clap::Args;
use skep_api::validate::service_problem;
use skep_compose::{LoadOptions, Project, ProjectFiles, Remark, STANDARD_INPUT, Stack};

use super::follow::FollowedDeploy;
use super::notices::Notices;
use crate::error;
use crate::output::{print_exact, print_to_stderr};

/// Maximum size of a file in bytes. The limit protects against endless input.
const FILE_BYTES_MAX: u64 = 16 << 20;

/// Flags that choose the files of a stack.
#[derive(Args, Clone, Debug)]
pub(super) struct FileFlags {
    /// Compose file, or - for standard input; later files override earlier ones (default: COMPOSE_FILE, or compose.yaml)
    #[arg(short = 'c', long = "compose-file", value_name = "FILE|-", value_delimiter = ',')]
    files: Vec<String>,
    /// File with the values of variables (default: .env beside the first Compose file)
    #[arg(long = "env-file", value_name = "FILE")]
    env_files: Vec<String>,
    /// Add the services of this profile
    #[arg(long = "profile", value_name = "PROFILE")]
    profiles: Vec<String>,
    /// Route of a folder that has a Dockerfile and no Compose file; a Procfile adds workers and a migration
    #[arg(long, value_name = "HOST[:PORT]", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    http: Option<String>,
    /// Settings of the follower that runs this command
    #[arg(long, hide = true, value_parser = FollowedDeploy::read)]
    pub(super) follower_input: Option<FollowedDeploy>,
}

/// Flags of `stack config`.
#[derive(Args, Clone, Debug)]
pub(crate) struct ConfigFlags {
    #[command(flatten)]
    files: FileFlags,
    /// Only merge the files, and keep the variables
    #[arg(long)]
    skip_interpolation: bool,
    /// Name of the stack (default: COMPOSE_PROJECT_NAME, the key "name", or the folder of the first file)
    #[arg(value_name = "STACK")]
    stack: Option<String>,
}

struct ThisMachine<'a> {
    follower: Option<&'a FollowedDeploy>,
    /// The working directory, and the folder of the first Compose file.
    folders: [PathBuf; 2],
}

fn read_file(path: &str) -> io::Result<Vec<u8>> {
    let source: Box<dyn Read> =
        if path == STANDARD_INPUT { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let mut bytes = Vec::new();
    if source.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other(format!("it has more than {} MiB", FILE_BYTES_MAX >> 20)));
    }
    Ok(bytes)
}

impl ProjectFiles for ThisMachine<'_> {
    fn read(&self, path: &str) -> io::Result<Vec<u8>> {
        let Some(follower) = self.follower else { return read_file(path) };
        follower.overlay(path, &self.folders.each_ref().map(PathBuf::as_path), read_file(path))
    }

    fn time_zone_rule(&self, name: &str) -> Result<String, String> {
        skep_proto::sys::time_zone(name).map(|zone| zone.rule().to_owned()).map_err(|error| error.to_string())
    }
}

impl FileFlags {
    fn machine(&self) -> ThisMachine<'_> {
        let here = env::current_dir().unwrap_or_default();
        let first = self.files.first().map(|file| skep_compose::absolute_path(&here.to_string_lossy(), file));
        let folder = first.as_ref().and_then(|file| Path::new(file).parent()).unwrap_or(&here).to_owned();
        ThisMachine { follower: self.follower_input.as_ref(), folders: [here, folder] }
    }

    fn project(&self, name: Option<&str>, keeps_variables: bool) -> anyhow::Result<Project> {
        Ok(skep_compose::load(&self.options(name, keeps_variables)?, &self.machine())?)
    }

    /// Returns whether a follower releases only variables, of which no build uses one.
    pub(super) fn keeps_builds(&self, name: &str) -> bool {
        let changed = self.follower_input.as_ref().map_or(&[][..], FollowedDeploy::changed_variables);
        let builds = |replaced: &[String]| {
            let mut options = self.options(Some(name), false).ok()?;
            options.environment.extend(replaced.iter().map(|name| (name.clone(), format!("other-{name}"))));
            Some(skep_compose::load(&options, &self.machine()).ok()?.builds_text())
        };
        !changed.is_empty() && builds(changed).is_some_and(|other| Some(other) == builds(&[]))
    }

    fn options(&self, name: Option<&str>, keeps_variables: bool) -> anyhow::Result<LoadOptions> {
        let variables =
            env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok()));
        Ok(LoadOptions {
            name: name.map(str::to_owned),
            files: self.files.clone(),
            env_files: self.env_files.clone(),
            profiles: self.profiles.clone(),
            working_directory: env::current_dir().context("find the working directory")?.to_string_lossy().into_owned(),
            environment: self.follower_input.iter().flat_map(FollowedDeploy::shell).chain(variables).collect(),
            keeps_variables,
            http: self.http.clone(),
        })
    }

    /// Reads the stack from the Compose files, and prints any notices about them.
    pub(super) fn stack(&self, name: Option<&str>, reads_builds: bool, notices: &mut Notices) -> anyhow::Result<Stack> {
        // Ignore invalid services here. The managers report them, together with the problems that
        // the client cannot detect.
        let (mut stack, _) = convert(&self.project(name, false)?, &self.machine(), reads_builds, notices)?;
        self.follower_input.iter().for_each(|follower| follower.advise(&mut stack.remarks.missing));
        Ok(stack)
    }
}

/// Converts a Compose project to a stack, and prints any notices. Also returns the validation
/// errors of its services.
fn convert(
    project: &Project,
    machine: &ThisMachine<'_>,
    reads_builds: bool,
    notices: &mut Notices,
) -> anyhow::Result<(Stack, Vec<Remark>)> {
    let mut stack = if reads_builds { project.stack_with_builds(machine) } else { project.stack(machine) }?;
    let problems = project.locate_problems(machine, &mut stack, service_problem);
    notices.print_remarks(&stack.remarks.notices)?;
    Ok((stack, problems))
}

/// Returns an error with one line for each problem in the Compose files, such as a missing file or
/// variable. Returns `Ok` if there are no problems.
pub(super) fn refuse_remarks(remarks: &[Remark]) -> anyhow::Result<()> {
    error::all(remarks.iter().map(|remark| anyhow::anyhow!("read {remark}")).collect())
}

/// Validates the Compose files and prints them as one file. A missing env file or secret causes
/// only a warning, because the output does not include their content.
pub(super) fn config(flags: &ConfigFlags) -> anyhow::Result<()> {
    let project = flags.files.project(flags.stack.as_deref(), flags.skip_interpolation)?;
    // Users commit this file, so it must have neither their paths nor the values of `.env`.
    if let Some(text) = &project.generated {
        return print_exact(text);
    }
    if !flags.skip_interpolation {
        let (Stack { remarks, .. }, problems) =
            convert(&project, &flags.files.machine(), false, &mut Notices::default())?;
        if remarks.lacks_variable {
            refuse_remarks(&remarks.missing)?;
        }
        refuse_remarks(&problems)?;
        remarks.missing.iter().try_for_each(|remark| print_to_stderr(&format!("WARNING: {remark}")))?;
    }
    print_exact(&project.to_yaml())
}
