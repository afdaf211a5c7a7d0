//! A listing (the output of `ls` or `ps`) and its formats.

use serde_json::Value;
use skep_common::terminal::escape_line;

use super::fit::fitted;
use super::header::header_line;
use super::tabs::{align, align_text};
use crate::format::error::FormatError;
use crate::format::template::{OutputTemplate, Row, display};

/// A column of the default table.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Column {
    /// Header text, in upper case.
    pub(crate) header: &'static str,
    /// Name of the field that the column shows.
    pub(crate) field: &'static str,
}

/// Output format of a listing.
#[derive(Debug, Clone, PartialEq)]
pub(crate) enum Format {
    /// The default table.
    Table,
    /// `table TEMPLATE`: a custom table. Each tab in the template starts a new column.
    TableOf(OutputTemplate),
    /// One line of JSON per row.
    Json,
    /// The output of a template, evaluated for each row.
    Each(OutputTemplate),
}

impl Format {
    /// Parses the value of `--format`. `None` and an empty string select the default table.
    ///
    /// # Errors
    /// [`FormatError::ReadTemplate`] if the template is invalid.
    pub(crate) fn parse(text: Option<&str>) -> Result<Self, FormatError> {
        let text = text.unwrap_or_default().trim_matches(' ');
        match text.strip_prefix("table") {
            _ if text.is_empty() => Ok(Self::Table),
            _ if text == "json" => Ok(Self::Json),
            Some(rest) if rest.trim().is_empty() => Ok(Self::Table),
            Some(rest) => Ok(Self::TableOf(OutputTemplate::parse_with_escapes(rest.trim_matches(' '))?)),
            None => Ok(Self::Each(OutputTemplate::parse_with_escapes(text)?)),
        }
    }
}

/// A listing: its rows in order, and the columns of its default table.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Listing {
    /// Columns of the default table. `table TEMPLATE` uses their headers, too.
    pub(crate) columns: &'static [Column],
    /// The rows. All rows have the same fields. Some fields are not shown in any column, but
    /// templates can use them.
    pub(crate) rows: Vec<Row>,
    /// Name of the field that `-q` prints.
    pub(crate) id_field: &'static str,
}

impl Listing {
    /// Formats the listing. If `quiet` is set, the default table is replaced by a list of ids. As
    /// in Docker, all other formats ignore `quiet`.
    ///
    /// # Errors
    /// [`FormatError::Evaluate`] if the template uses a field that does not exist.
    pub(crate) fn render(&self, format: &Format, quiet: bool) -> Result<String, FormatError> {
        match format {
            Format::Table if quiet => Ok(self.ids()),
            Format::Table => Ok(self.table()),
            Format::Json => Ok(self.rows.iter().map(|row| escape_line(&row.fields.to_string()) + "\n").collect()),
            Format::Each(template) => self.each(template),
            Format::TableOf(template) => {
                let header = header_line(template, self.columns);
                Ok(align_text(&format!("{header}\n{}", self.each(template)?)))
            }
        }
    }

    /// Returns the default table, narrowed if necessary to fit a terminal of `width` columns. If
    /// `width` is 0, the width is unknown and the table stays unchanged.
    pub(crate) fn table_within(&self, width: usize) -> String {
        let table = self.table();
        if width == 0 || table.lines().all(|line| line.trim_end().chars().count() <= width) {
            return table;
        }
        let cells = |column: &Column| {
            let header = std::iter::once(column.header.to_owned());
            (column.field, header.chain(self.rows.iter().map(|row| cell(row, column.field))).collect())
        };
        fitted(self.columns.iter().map(cells).collect(), width)
    }

    fn ids(&self) -> String {
        self.rows.iter().map(|row| cell(row, self.id_field) + "\n").collect()
    }

    fn table(&self) -> String {
        let header = self.columns.iter().map(|column| column.header.to_owned()).collect();
        let row = |row: &Row| self.columns.iter().map(|column| cell(row, column.field)).collect();
        let lines: Vec<Vec<String>> = std::iter::once(header).chain(self.rows.iter().map(row)).collect();
        align(&lines)
    }

    fn each(&self, template: &OutputTemplate) -> Result<String, FormatError> {
        let mut out = String::new();
        for row in &self.rows {
            out.push_str(&template.render(row)?);
            out.push('\n');
        }
        Ok(out)
    }
}

/// Returns the value of a field as a single line. Returns an empty string if the field is empty.
fn cell(row: &Row, field: &str) -> String {
    match row.fields.get(field) {
        None | Some(Value::Null) => String::new(),
        Some(value) => escape_line(&display(value).replace(['\n', '\r', '\t'], " ")),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const COLUMNS: &[Column] = &[
        Column { header: "ID", field: "ID" },
        Column { header: "NAME", field: "Name" },
        Column { header: "REPLICAS", field: "Replicas" },
        Column { header: "PORTS", field: "Ports" },
    ];

    fn services() -> Listing {
        let rows = vec![
            Row::new(json!({"ID": "bnj2ap2i3evb", "Name": "web", "Replicas": "3/3", "Ports": "*:80->80/tcp", "Labels": "a=1"}))
                .with_lookup("Label", json!({"a": "1"})),
            Row::new(json!({"ID": "ttkqm9wzthgu", "Name": "a-longer-name", "Replicas": "0/1", "Ports": null, "Labels": ""}))
                .with_lookup("Label", json!({})),
        ];
        Listing { columns: COLUMNS, rows, id_field: "ID" }
    }

    fn shown(format: &str, quiet: bool) -> String {
        services().render(&Format::parse(Some(format)).unwrap(), quiet).unwrap()
    }

    #[test]
    fn default_table_looks_the_same_as_in_docker() {
        let table = "ID             NAME            REPLICAS   PORTS\n\
                     bnj2ap2i3evb   web             3/3        *:80->80/tcp\n\
                     ttkqm9wzthgu   a-longer-name   0/1        \n";
        assert_eq!(shown("", false), table);
        assert_eq!(shown("table", false), table);
    }

    #[test]
    fn quiet_flag_affects_only_the_default_table() {
        assert_eq!(shown("table", true), "bnj2ap2i3evb\nttkqm9wzthgu\n");
        assert_eq!(shown("{{.Name}}", true), "web\na-longer-name\n");
    }

    #[test]
    fn table_template_prints_a_header() {
        let table = "NAME            a         LABELS\nweb             1         a=1\na-longer-name             \n";
        assert_eq!(shown(r#"table {{.Name}}\t{{.Label "a"}}\t{{.Labels}}"#, false), table);
    }

    #[test]
    fn empty_table_shows_its_header() {
        let empty = Listing { rows: Vec::new(), ..services() };
        assert_eq!(empty.render(&Format::Table, false), Ok("ID        NAME      REPLICAS   PORTS\n".to_owned()));
        assert_eq!(empty.render(&Format::Table, true), Ok(String::new()));
        assert_eq!(empty.render(&Format::parse(Some("table {{.ID}}")).unwrap(), false), Ok("ID\n".to_owned()));
    }

    #[test]
    fn json_format_prints_one_object_per_line() {
        let line = r#"{"ID":"bnj2ap2i3evb","Labels":"a=1","Name":"web","Ports":"*:80->80/tcp","Replicas":"3/3"}"#;
        assert_eq!(shown("json", false).lines().next(), Some(line));
        assert_eq!(shown("{{json .}}", false).lines().next(), Some(line));
    }

    #[test]
    fn line_breaks_in_a_table_cell_are_replaced_with_spaces() {
        let rows = vec![Row::new(json!({"ID": "x", "Name": "two\nlines\there", "Replicas": 3, "Ports": ""}))];
        let table = Listing { rows, ..services() }.render(&Format::Table, false).unwrap();
        assert_eq!(table.lines().nth(1), Some("x         two lines here   3          "));
    }
}
