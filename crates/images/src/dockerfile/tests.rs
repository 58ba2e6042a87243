//! Tests of Dockerfile parsing and word expansion.

use std::path::Path;

use super::ignore::Ignore;
use super::parse;
use super::words::Scope;

#[test]
fn continuations_skip_comments_with_any_line_ending() {
    for text in ["\n\nrun a \\ \n # c\n\n b\n", "\u{feff}# syntax=x\r\n#escape = `\r\nRUN a `\r\n b"] {
        let [run] = &parse(text).unwrap()[..] else { panic!("{text}") };
        assert_eq!((run.line, run.keyword, run.arguments.as_str()), (3, "RUN", "a  b"));
    }
}

#[test]
fn heredocs_open_anywhere_except_in_quotes() {
    let instructions =
        parse("RUN cat <<A >a && cat <<-'B' '<<C' $((1 <<2))\n# kept \\\nA\n\tb\n\tB\nUSER x").unwrap();
    let heredocs: Vec<_> =
        instructions[0].heredocs.iter().map(|heredoc| (heredoc.body.as_str(), heredoc.expands)).collect();
    assert_eq!((heredocs, instructions[1].line), (vec![("# kept \\\n", true), ("b\n", false)], 6));
}

#[test]
fn syntax_errors_name_their_line() {
    for (text, message) in [
        ("apt-get x", "unknown instruction"),
        ("COPY --form=a b c", "--from"),
        ("RUN <<A", "unterminated heredoc"),
        ("USER", "requires at least one argument"),
    ] {
        let error = parse(&format!("FROM a\n{text}")).unwrap_err();
        assert!(error.line == 2 && error.message.contains(message), "{error:?}");
    }
}

#[test]
fn variables_are_expanded_once() {
    let variables =
        [("V", "1.2.3"), ("E", ""), ("Q", "'$V")].map(|(name, value)| (name.into(), value.into()));
    let scope = Scope { variables: variables.into(), escape: '\\' };

    for (text, expected) in [
        (r#"$V-${V}x"$V \" \n"'$V'\$V$"#, r#"1.2.3-1.2.3x1.2.3 " \n$V$V$"#),
        ("${E:-a}${E-b}${N-c}${V:+d}${E:+e}${N:-${E:-f}}", "acdf"),
        ("${V%.*} ${V%%.*} ${V#*.} ${V##*.} ${V/./-} ${V//./}", "1.2 1 2.3 3 1-2.3 123"),
        ("$Q", "'$V"),
    ] {
        assert_eq!(scope.expand_word(text).unwrap(), expected);
    }

    for invalid in ["${N:?say it}", "${V", "\"a", "'a", "${V:1}", &"${N:-".repeat(9999)] {
        assert!(scope.expand_word(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn replacement_cannot_multiply_a_variable_without_limit() {
    let variables = [("SHORT".into(), "aaaa".into()), ("LONG".into(), "b".repeat(600_000))];
    let scope = Scope { variables: variables.into(), escape: '\\' };

    assert!(scope.expand_word("${SHORT/a/$LONG}").is_ok());
    assert!(scope.expand_word("${SHORT//a/$LONG}").unwrap_err().contains("too long"));
}

#[test]
fn last_matching_ignore_rule_wins() {
    let ignore =
        Ignore::parse("# c\r\n/target/\r\n*.md\n!README.md\n**/*.log\n**.tmp\ndocs\n!docs/keep\n\\#*")
            .unwrap();

    for path in ["target/a/b", "A.md", "a.log", "a/b/c.log", "a/b.tmp", "docs/x", "#a"] {
        assert!(ignore.excludes(Path::new(path)), "{path}");
    }

    for path in ["src/target", "README.md", "src/A.md", "docs/keep/x"] {
        assert!(!ignore.excludes(Path::new(path)), "{path}");
    }

    assert!(ignore.may_include_below(Path::new("docs")) && !ignore.may_include_below(Path::new("target")));
}
