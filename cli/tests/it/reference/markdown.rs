//! Markdown elements. Each block ends with an empty line, so that blocks can be concatenated.

const MAX_LINE_COLUMNS: usize = 120;

/// Joins the lines of a text, with single spaces between its words.
pub fn one_line(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Converts a phrase to a sentence, with a capital letter and a period.
pub fn sentence(phrase: &str) -> String {
    let (first, rest) = phrase.trim_end_matches('.').split_at(1);
    format!("{}{rest}.", first.to_uppercase())
}

/// Wraps a text to the line length of the manual.
pub fn paragraph(text: &str) -> String {
    let mut lines: Vec<String> = Vec::new();
    for word in text.split_whitespace() {
        match lines.last_mut() {
            Some(line) if line.len() + 1 + word.len() <= MAX_LINE_COLUMNS => {
                line.extend([" ", word]);
            }
            _ => lines.push(word.to_owned()),
        }
    }
    lines.join("\n") + "\n\n"
}

/// Formats a fenced code block.
pub fn code_block(language: &str, code: &str) -> String {
    format!("```{language}\n{}\n```\n\n", code.trim_end())
}

/// Formats a link to a heading of the same page, with the anchor that GitHub derives from the heading.
pub fn link(text: &str, heading: &str) -> String {
    let mut anchor = heading.to_lowercase().replace(' ', "-");
    anchor.retain(|c| c.is_alphanumeric() || "-_".contains(c));
    format!("[{text}](#{anchor})")
}

/// Formats a table.
pub fn table<const N: usize>(
    header: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
) -> String {
    let mut text = format!("| {} |\n|{}\n", header.join(" | "), "---|".repeat(N));
    for row in rows {
        text += &format!("| {} |\n", row.map(|cell| cell.replace('|', "\\|")).join(" | "));
    }
    text + "\n"
}
