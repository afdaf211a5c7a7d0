//! The common flags of all listings, and the common flags of all `inspect` commands.

use clap::Args;
use serde_json::Value;
use tonic::{Status, Streaming};

use super::error;
use super::format::error::FormatError;
use super::format::filter::ListFilters;
use super::format::inspect::{InspectFormat, render};
use super::format::table::{Format, Listing};
use super::json::without_nulls;
use super::output::{print, print_exact, width};

/// Flags of a listing.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct ListFlags {
    /// Format the output: 'table', 'table TEMPLATE', 'json' or a template
    #[arg(long, value_name = "FORMAT")]
    format: Option<String>,
    /// Show only ids
    #[arg(short, long)]
    quiet: bool,
    /// Show only objects that match, such as name=web; can be repeated
    #[arg(short, long = "filter", value_name = "NAME=VALUE")]
    filters: Vec<String>,
}

impl ListFlags {
    /// Parses the values of `--filter`. The parameter `known` lists the filters that the command
    /// supports.
    ///
    /// # Errors
    /// If a filter is invalid, or if the command does not support it.
    pub(crate) fn filters(&self, known: &[&str]) -> Result<ListFilters, FormatError> {
        ListFilters::parse(&self.filters, known)
    }

    /// Returns whether the output is the default table. Hints for the user may be printed only with
    /// this table, because scripts parse the other formats.
    pub(crate) fn is_table(&self) -> bool {
        !self.quiet && matches!(Format::parse(self.format.as_deref()), Ok(Format::Table))
    }

    /// Returns whether only the ids are shown.
    pub(crate) fn is_quiet(&self) -> bool {
        self.quiet
    }

    /// Prints the listing.
    ///
    /// # Errors
    /// If the format is invalid or uses a field that the rows do not have, or if the output cannot
    /// be written.
    pub(crate) fn show(&self, listing: &Listing) -> anyhow::Result<()> {
        match width() {
            Some(width) if self.is_table() => print(&listing.table_within(width)),
            _ => self.show_whole(listing),
        }
    }

    /// Prints the listing without shortening it to the width of the terminal.
    ///
    /// # Errors
    /// Same as [`ListFlags::show`].
    pub(crate) fn show_whole(&self, listing: &Listing) -> anyhow::Result<()> {
        print_exact(&listing.render(&Format::parse(self.format.as_deref())?, self.quiet)?)
    }
}

/// Whether the JSON output of `inspect` contains fields that are null.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum NullFields {
    /// Keeps null fields. This is used for objects from the daemon's Docker API, whose JSON is
    /// printed as it is.
    Keep,
    /// Omits null fields, as Docker does. This is used for swarm objects. Their JSON contains null
    /// fields only because the client adds them, so that templates can refer to empty fields.
    Drop,
}

/// Flags of an `inspect` command, and of others that describe one object.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct InspectFlags {
    /// Format the output: 'json' or a template
    #[arg(short, long, value_name = "FORMAT")]
    format: Option<String>,
}

impl InspectFlags {
    /// Parses the value of `--format`.
    pub(crate) fn format(&self) -> Result<InspectFormat, FormatError> {
        InspectFormat::parse(self.format.as_deref())
    }

    /// Prints the objects that were found. Then returns the errors for the objects that were not
    /// found.
    ///
    /// # Errors
    /// If an object was not found, or if the template is invalid or uses a field that an object
    /// does not have.
    pub(crate) fn show(&self, found: Vec<anyhow::Result<Value>>, nulls: NullFields) -> anyhow::Result<()> {
        self.show_mixed(found.into_iter().map(|found| found.map(|object| (object, nulls))).collect())
    }

    /// Same as [`InspectFlags::show`], but for a mix of object kinds.
    ///
    /// # Errors
    /// Same as [`InspectFlags::show`].
    pub(crate) fn show_mixed(&self, found: Vec<anyhow::Result<(Value, NullFields)>>) -> anyhow::Result<()> {
        let format = self.format()?;
        let (objects, errors) = error::split_results(found);
        let is_template = matches!(format, InspectFormat::Each(_));
        let objects = objects.into_iter().map(|(object, nulls)| match nulls {
            NullFields::Drop if !is_template => without_nulls(object),
            _ => object,
        });
        print_exact(&render(&objects.collect::<Vec<_>>(), &format)?)?;
        error::all(errors)
    }
}

/// Flags of an `inspect` command that also supports `--pretty`.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct PrettyFlags {
    #[command(flatten)]
    inspect: InspectFlags,
    /// Print the information in a human friendly format
    #[arg(long)]
    pretty: bool,
}

impl PrettyFlags {
    /// Checks that `--format` and `--pretty` are not used together. Call this first, so that a
    /// usage error is reported before any request is sent.
    ///
    /// # Errors
    /// If both `--format` and `--pretty` are set.
    pub(crate) fn check(&self) -> anyhow::Result<()> {
        if self.pretty && self.inspect.format.is_some() {
            return Err(error::usage("failed to inspect: --format and --pretty cannot be used together"));
        }
        Ok(())
    }

    /// Prints the objects that were found, then returns an error for each missing object. Formats
    /// each object with the callback `page` if `--pretty` is set, and with the callback `json`
    /// otherwise.
    ///
    /// # Errors
    /// Same as [`InspectFlags::show`].
    pub(crate) fn show<T>(
        &self,
        found: Vec<anyhow::Result<T>>,
        json: fn(&T) -> Value,
        page: fn(&T) -> String,
    ) -> anyhow::Result<()> {
        self.show_with(found, json, page, print)
    }

    /// Same as [`PrettyFlags::show`], but the function `print` prints the pages.
    ///
    /// # Errors
    /// Same as [`InspectFlags::show`].
    pub(crate) fn show_with<T>(
        &self,
        found: Vec<anyhow::Result<T>>,
        json: fn(&T) -> Value,
        page: fn(&T) -> String,
        print: fn(&str) -> anyhow::Result<()>,
    ) -> anyhow::Result<()> {
        if !self.pretty {
            let found = found.into_iter().map(|found| found.map(|object| json(&object))).collect();
            return self.inspect.show(found, NullFields::Drop);
        }
        let (objects, errors) = error::split_results(found);
        print(&objects.iter().map(page).collect::<Vec<_>>().join("\n"))?;
        error::all(errors)
    }
}

/// Reads all entries of a stream.
///
/// # Errors
/// If the daemon ends the stream with an error.
pub async fn collect<T>(stream: Streaming<T>) -> Result<Vec<T>, Status> {
    futures_util::TryStreamExt::try_collect(stream).await
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn null_fields_are_removed_from_the_json_output() {
        let full = json!({"A": null, "B": {"C": null, "D": 1}, "E": [{"F": null}], "G": []});
        assert_eq!(without_nulls(full), json!({"B": {"D": 1}, "E": [{}], "G": []}));
    }
}
