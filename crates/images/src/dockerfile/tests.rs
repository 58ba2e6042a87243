//! Tests of Dockerfile parsing and word expansion.

use std::path::Path;

use super::ignore::Ignore;
use super::parse;
use super::words::Scope;

#[test]
fn lines_are_joined_over_comments_however_the_file_was_saved() {
    for text in ["\n\nrun a \\ \n # c\n\n b\n", "\u{feff}# syntax=x\r\n#escape = `\r\nRUN a `\r\n b"] {
        let [run] = &parse(text).unwrap()[..] else { panic!("{text}") };
        assert_eq!((run.line, run.keyword, run.rest.as_str()), (3, "RUN", "a  b"));
    }
}

#[test]
fn heredocs_stand_anywhere_in_a_line_but_within_quotes() {
    let instructions =
        parse("RUN cat <<A >a && cat <<-'B' '<<C' $((1 <<2))\n# kept \\\nA\n\tb\n\tB\nUSER x").unwrap();
    let found: Vec<_> =
        instructions[0].heredocs.iter().map(|heredoc| (heredoc.body.as_str(), heredoc.expands)).collect();
    assert_eq!((found, instructions[1].line), (vec![("# kept \\\n", true), ("b\n", false)], 6));
}

#[test]
fn mistakes_have_their_lines() {
    for (text, message) in [
        ("apt-get x", "unknown instruction"),
        ("COPY --form=a b c", "--from"),
        ("RUN <<A", "unterminated heredoc"),
        ("USER", "requires at least one argument"),
    ] {
        let error = parse(&format!("FROM a\n{text}")).unwrap_err();
        assert!(error.line == 2 && error.why.contains(message), "{error:?}");
    }
}

#[test]
fn variables_are_put_in_once() {
    let variables =
        [("V", "1.2.3"), ("E", ""), ("Q", "'$V")].map(|(name, value)| (name.into(), value.into()));
    let scope = Scope { variables: variables.into(), escape: '\\' };

    for (text, expected) in [
        (r#"$V-${V}x"$V \" \n"'$V'\$V$"#, r#"1.2.3-1.2.3x1.2.3 " \n$V$V$"#),
        ("${E:-a}${E-b}${N-c}${V:+d}${E:+e}${N:-${E:-f}}", "acdf"),
        ("${V%.*} ${V%%.*} ${V#*.} ${V##*.} ${V/./-} ${V//./}", "1.2 1 2.3 3 1-2.3 123"),
        ("$Q", "'$V"),
    ] {
        assert_eq!(scope.word(text).unwrap(), expected);
    }

    for invalid in ["${N:?say it}", "${V", "\"a", "'a", "${V:1}", &"${N:-".repeat(9999)] {
        assert!(scope.word(invalid).is_err(), "{invalid}");
    }
}

#[test]
fn the_last_line_that_matches_says_what_is_ignored() {
    let ignore =
        Ignore::parse("# c\r\n/target/\r\n*.md\n!README.md\n**/*.log\n**.tmp\ndocs\n!docs/keep\n\\#*")
            .unwrap();

    for path in ["target/a/b", "A.md", "a.log", "a/b/c.log", "a/b.tmp", "docs/x", "#a"] {
        assert!(ignore.hides(Path::new(path)), "{path}");
    }

    for path in ["src/target", "README.md", "src/A.md", "docs/keep/x"] {
        assert!(!ignore.hides(Path::new(path)), "{path}");
    }

    assert!(ignore.may_spare(Path::new("docs")) && !ignore.may_spare(Path::new("target")));
}
