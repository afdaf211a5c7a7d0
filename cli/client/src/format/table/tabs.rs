//! Aligns cells in columns. The result is the same as in Docker, which uses Go's `tabwriter`.

/// Minimum width of a column, including its padding, as in Docker.
const MIN_WIDTH: usize = 10;

/// Number of spaces between the widest cell of a column and the next column.
const PADDING: usize = 3;

/// Aligns lines of cells. The last cell of a line is not padded and does not widen its column.
///
/// A line that has no cell in a column splits that column into two parts. The part above the line
/// and the part below it can have different widths.
pub fn align(lines: &[Vec<String>]) -> String {
    align_with(lines, MIN_WIDTH, PADDING)
}

/// Aligns like [`align`], but with the wide columns of Docker's process list.
pub(crate) fn align_wide(lines: &[Vec<String>]) -> String {
    align_with(lines, 2 * MIN_WIDTH, PADDING)
}

/// Aligns like [`align`], but with exactly two spaces between columns.
pub(super) fn align_tightly(lines: &[Vec<String>]) -> String {
    align_with(lines, 0, 2)
}

fn align_with(lines: &[Vec<String>], least: usize, padding: usize) -> String {
    let columns = lines.iter().map(Vec::len).max().unwrap_or(0);
    let mut widths: Vec<Vec<usize>> = lines.iter().map(|line| vec![0; line.len().saturating_sub(1)]).collect();
    for column in 0..columns {
        set_widths(lines, &mut widths, column, (least, padding));
    }
    lines.iter().zip(&widths).map(|(line, widths)| pad_line(line, widths)).collect()
}

/// Aligns a text in which tabs separate the cells.
pub(super) fn align_text(text: &str) -> String {
    let lines: Vec<Vec<String>> = text.lines().map(|line| line.split('\t').map(str::to_owned).collect()).collect();
    align(&lines)
}

fn set_widths(lines: &[Vec<String>], widths: &mut [Vec<usize>], column: usize, (least, padding): (usize, usize)) {
    let mut start = 0;
    while start < lines.len() {
        let block = widths[start..].iter().take_while(|widths| column < widths.len()).count();
        let widest = lines[start..start + block].iter().map(|line| line[column].chars().count()).max().unwrap_or(0);
        for widths in &mut widths[start..start + block] {
            widths[column] = (widest + padding).max(least);
        }
        start += block.max(1);
    }
}

fn pad_line(line: &[String], widths: &[usize]) -> String {
    let mut out = String::new();
    for (index, cell) in line.iter().enumerate() {
        match widths.get(index) {
            Some(&width) => out.push_str(&format!("{cell:width$}")),
            None => out.push_str(cell),
        }
    }
    out.push('\n');
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_columns_have_padding_and_a_minimum_width() {
        assert_eq!(
            align_text("ID\tNAME\tX\nabcdefghijkl\tweb\tyy"),
            "ID             NAME      X\nabcdefghijkl   web       yy\n"
        );
    }

    #[test]
    fn last_cell_of_a_line_is_not_padded() {
        assert_eq!(align_text("A\tB\nlonger\t"), "A         B\nlonger    \n");
    }

    #[test]
    fn line_without_tabs_resets_the_column_widths() {
        assert_eq!(align_text("a\tb\nplain\nlonger than ten\tb"), "a         b\nplain\nlonger than ten   b\n");
    }

    #[test]
    fn column_width_is_counted_in_characters_and_not_in_bytes() {
        assert_eq!(align_text("ääääääääää\tb\nc\td"), "ääääääääää   b\nc            d\n");
    }

    #[test]
    fn empty_text_stays_empty_after_alignment() {
        assert_eq!(align_text(""), "");
    }
}
