//! Translates kubectl's JSONPath syntax to RFC 9535, which a library evaluates.

/// Translates `.a\.b[0].c-d` to `$['a.b'][0]['c-d']`. Bracketed parts are the same in both syntaxes.
pub fn query(text: &str) -> Option<String> {
    let mut query = String::from("$");
    let mut rest = text.trim().trim_start_matches(['$', '@']);
    while !rest.is_empty() {
        if rest.starts_with('[') {
            let end = closing_bracket_end(rest, '[', ']')?;
            query.push_str(&rest[..end]);
            rest = &rest[end..];
            continue;
        }

        if let Some(after_descent) = rest.strip_prefix("..") {
            query.push_str("..");
            rest = after_descent;
        } else {
            rest = rest.strip_prefix('.').unwrap_or(rest);
        }

        let mut name = String::new();
        let mut letters = rest.char_indices().peekable();
        while let Some((_, letter)) = letters.next_if(|(_, letter)| !matches!(letter, '.' | '[')) {
            match letter {
                '\\' => name.extend(letters.next().map(|(_, escaped)| escaped)),
                _ => name.push(letter),
            }
        }

        rest = letters.peek().map_or("", |(at, _)| &rest[*at..]);
        match name.as_str() {
            "" => {}
            "*" => query.push_str("[*]"),
            _ => query.push_str(&format!("['{}']", name.replace('\\', "\\\\").replace('\'', "\\'"))),
        }
    }

    Some(query)
}

/// The offset after the bracket that closes the text's opening one. Quoted brackets are ignored.
pub fn closing_bracket_end(text: &str, open: char, close: char) -> Option<usize> {
    let mut depth = 0;
    let mut quote = None;
    let mut escaped = false;
    for (at, letter) in text.char_indices() {
        match (quote, letter) {
            _ if std::mem::take(&mut escaped) => {}
            (_, '\\') => escaped = true,
            (Some(mark), _) if mark == letter => quote = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quote = Some(letter),
            (None, _) if letter == open => depth += 1,
            (None, _) if letter == close => {
                depth -= 1;
                if depth == 0 {
                    return Some(at + letter.len_utf8());
                }
            }
            (None, _) => {}
        }
    }

    None
}
