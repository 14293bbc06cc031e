//! Tests of the reader.

use serde_json::json;

use super::*;

fn read(language: Language, text: &str) -> Document {
    parse(text, Some(language), Limits::REQUEST).unwrap_or_else(|e| panic!("{text}: {e}")).remove(0)
}

fn refused(language: Language, text: &str) -> String {
    parse(text, Some(language), Limits::REQUEST).unwrap_err().to_string()
}

#[test]
fn the_language_is_guessed() {
    for (text, language) in [
        ("# hi\nname = \"a\"\n", Language::Toml),
        ("[task]\ncommand = []", Language::Toml),
        ("{\"name\": 1}", Language::Json),
        ("[{\"name\": 1}]", Language::Json),
        ("name: a=b\n", Language::Yaml),
        ("[1, 2]", Language::Yaml),
        ("---\nname: a", Language::Yaml),
    ] {
        assert_eq!(Language::guess(text), language, "{text}");
    }
}

/// Little-endian, then big-endian.
fn utf16(text: &str) -> [Vec<u8>; 2] {
    [u16::to_le_bytes, u16::to_be_bytes].map(|bytes| text.encode_utf16().flat_map(bytes).collect())
}

#[test]
fn encoding_and_line_endings_do_not_change_the_text() {
    let text = "name: é😀\ncount: 2\n";
    for mark in ["", "\u{feff}"] {
        for ending in ["\n", "\r\n", "\r"] {
            let saved = format!("{mark}{}", text.replace('\n', ending));
            assert_eq!(decode(saved.as_bytes()).unwrap(), text, "{saved:?}");
            for bytes in utf16(&format!("\u{feff}{saved}")) {
                assert_eq!(decode(&bytes).unwrap(), text, "{bytes:?}");
            }
            assert_eq!(read(Language::Yaml, &saved), read(Language::Yaml, text));
        }
    }
}

#[test]
fn what_is_not_text_is_refused_with_the_offset() {
    let error = decode(b"name: \xff").unwrap_err();
    assert_eq!(error.to_string(), "not valid UTF-8: invalid byte at offset 6");
    for broken in [b"\xff\xfea\0\x00\xd8b\0".as_slice(), b"\xff\xfea\0b"] {
        let error = decode(broken).unwrap_err();
        assert_eq!(error.to_string(), "not valid UTF-16: invalid byte at offset 4");
    }
    let error = decode(b"\xef\xbb\xbfa\xc3").unwrap_err();
    assert_eq!(error.to_string(), "not valid UTF-8: invalid byte at offset 4");
}

#[test]
fn a_nul_is_refused_and_so_is_utf16_without_a_mark() {
    let [little, big] = utf16("name: é");
    let [marked, _] = utf16("\u{feff}😀\0");
    let utf32 = b"\xff\xfe\0\0a\0\0\0".to_vec();
    for (bytes, offset) in [(little, 1), (big, 0), (marked, 6), (utf32, 2), ("é\0".into(), 2)] {
        assert_eq!(decode(&bytes), Err(EncodingError::Nul { offset }), "{bytes:?}");
    }
}

/// Released versions read YAML with libyaml.
#[test]
fn yaml_means_what_it_means_to_libyaml() {
    let scalars = "yes no on off y True TRUE tRue ~ null Null 0 -0 +1 007 -007 0644 0o644 0x1F -0x1F +0x1F 0b11 \
        0x 0x-1 1_000 22:22 1.10 1. .5 +.5 -.5 1e3 1E+3 1e999 00.5 inf nan .inf -.inf .nan -.nan ++1 +-1 \
        18446744073709551615 -9223372036854775808 2026-01-02 1.2.3 a#b :a -a ?a é";
    let scalars = scalars.split(' ').map(|scalar| format!("a: {scalar}\n"));
    let others = [
        "a: !!str 1\nb: !!int '2'\nc: !!float 3\nd: !!bool 'true'\ne: !!null ~\nf: !!str\ng: !!binary aGk=",
        "a: !!map {b: !!seq [1]}",
        "1: a\n1.10: b\ntrue: c\n~: d\n? e\n: f",
        "a: &x b\n*x : c\nd: &x [1]\ne: *x",
        "a: |\n  one\n  \ttwo\nb: >-\n  one\n  two\n\nc: |+\n  kept\n\nd: |\n  no line feed",
        "a:\t1\nb: [1,\t2]\t# comment\nc: x\ty\t\n",
        "a: [\n1,\n2\n]\nb: {\nc: 1\n}",
        "a:\n  b: [\n\t1,\n\t2\n  ]",
        "a:\n  b: \"one\ntwo\"\n  c: 'one\n  two'",
        "a: \"x\"# comment\nb: [1]# comment\nc: 'x'#comment",
        "a: [sh, -c, -, x]\nb: [-]\nc: [ls, -]",
        "a: [http://x:80/y, b:c]\nb: {\"c\":1, d: , e}",
        "a: \"\\e\\x41\\u00e9\\/\\ \\\n  b\"",
        "%YAML 1.1\n---\na: 1\n...\n",
        "a:\n- 1\n-\n- - 2\n",
    ];
    let differs = |text: &String| {
        let expected: Value =
            serde_yaml_ng::from_str(text).unwrap_or_else(|e| panic!("{text}: {e}"));
        let found =
            parse(text, Some(Language::Yaml), Limits::FILE).map(|mut all| all.remove(0).value);
        (found.as_ref() != Ok(&expected)).then(|| format!("{text:?}: {found:?}, not {expected}"))
    };
    let all = scalars.chain(others.map(str::to_owned));
    let differences: Vec<String> = all.filter_map(|text| differs(&text)).collect();
    assert!(differences.is_empty(), "{differences:#?}");
}

#[test]
fn a_tab_does_not_indent_a_block() {
    assert!(refused(Language::Yaml, "a: [-]\nb:\n\tc: 1").starts_with("3:"));
}

#[test]
fn what_copying_leaves_behind_is_named() {
    for (language, text, cause) in [
        (
            Language::Yaml,
            "name:\u{a0}a\ncount: 2\n",
            "line 1 has a no-break or other special space",
        ),
        (Language::Toml, "a = 1\nb =\u{a0}2\n", "line 2 has a no-break or other special space"),
        (Language::Json, "```json\n{}\n```\n", "remove the Markdown fence in line 1"),
    ] {
        assert!(refused(language, text).ends_with(cause), "{}", refused(language, text));
    }
}

#[test]
fn scalars_are_also_kept_as_written() {
    let written = json!({"a": "1.10", "b\"1": ["true", "-1e3", "2\\", "7"]});
    for (language, text) in [
        (Language::Yaml, "a: 1.10\nb\"1: [true, -1e3, 2\\, 7]"),
        (Language::Json, r#"{"a":1.10,"b\"1":[true, -1e3,"2\\",7]}"#),
        (Language::Toml, "a = 1.10\n'b\"1' = [true, -1e3, '2\\', 7]"),
    ] {
        let document = read(language, text);
        assert_eq!(document.value, json!({"a": 1.1, "b\"1": [true, -1000.0, "2\\", 7]}));
        assert_eq!(document.written, written);
    }
}

#[test]
fn merge_keys_merge_and_own_keys_win() {
    let text =
        "a: &a {A: 1.0, B: a}\nb: &b {<<: *a, C: b}\nc:\n  B: own\n  <<: [*b, {C: later, D: d}]\n";
    let merged = json!({"A": "1.0", "B": "own", "C": "b", "D": "d"});
    assert_eq!(read(Language::Yaml, text).written["c"], merged);
}

#[test]
fn a_duplicate_key_is_refused_with_its_place() {
    assert_eq!(
        refused(Language::Yaml, "a: 1\nb:\n  a: 2\n\"a\": 3\n"),
        "4:1: not valid YAML: the key `a` appears twice"
    );
    assert!(refused(Language::Yaml, "{1: a, '1': b}").starts_with("1:8: "));
    let json = refused(Language::Json, "{\"a\": 3,\n\"a\": 4}");
    assert_eq!(json, "2:3: not valid JSON: the key `a` appears twice");
    assert_eq!(refused(Language::Toml, "a = 1\na = 2"), "2:1: not valid TOML: duplicate key");
}

#[test]
fn the_tags_of_compose_wrap_their_values() {
    let text = "a: !reset\nb: &b !override [{c: !reset 1}]\nd: *b\ne: 2";
    let list = json!({"!override": [{"c": {"!reset": "1"}}]});
    let wanted = json!({"a": {"!reset": null}, "b": list, "d": list, "e": "2"});
    assert_eq!(parse_compose(text, Limits::FILE).unwrap()[0].written, wanted);
    assert!(parse_compose("!reset a: 1", Limits::FILE).is_err());
}

#[test]
fn local_tags_are_refused_and_no_value_is_quoted() {
    assert!(refused(Language::Yaml, "ports: !reset []").contains("palisade up"));
    for text in ["a: !hunter2", "a: ! hunter2", "a: !!int hunter2", "a: *hunter2", "a: {{hunter2}}"]
    {
        assert!(!refused(Language::Yaml, text).contains("hunter2"), "{text}");
    }
}

#[test]
fn a_nul_does_not_end_the_text() {
    for text in ["a: 1\n\0b: 2", "a: 1\0\nb: 2", "a: 1 # \0\nb: 2", "a: |\n  \0\nb: 2"] {
        refused(Language::Yaml, text);
    }
}

#[test]
fn what_aliases_expand_to_is_limited() {
    let wide = format!("a: &a {}\nb: [{}]", "x".repeat(100_000), "*a,".repeat(30_000));
    assert_eq!(
        refused(Language::Yaml, &wide),
        "2:62: too large: it has more than 2 MiB of text with its aliases expanded; split it, or use fewer aliases"
    );
    let level = |n: u32| format!("a{0}: &a{0} [*a{n}, *a{n}, *a{n}]\n", n + 1);
    let doubling = format!("a0: &a0 []\n{}", (0..40).map(level).collect::<String>());
    assert!(refused(Language::Yaml, &doubling).contains("more than 20000 values"));
    assert!(refused(Language::Yaml, "a: &a [*a]").contains("inside its own anchor"));
}

#[test]
fn the_limits_are_for_all_documents_together() {
    let limits = Limits { values: 6, ..Limits::FILE };
    assert_eq!(parse(&"---\na: 1\n".repeat(3), None, limits).unwrap().len(), 3);
    assert_eq!(parse(&"---\na: 1\n".repeat(4), None, limits).unwrap_err().line, 8);
    for text in ["[{}, {}, {}, {}, {}, {}]", "a = [1, 2, 3, 4, 5]", "a.b.c.d.e.f.g.h = 1"] {
        assert!(parse(text, None, limits).unwrap_err().message.contains("6 values"), "{text}");
    }
}

#[test]
fn depth_is_limited_however_it_is_written() {
    let nested = |levels: usize| format!("{}{}", "[".repeat(levels), "]".repeat(levels));
    let level = |n: u32| format!("a{0}: &a{0} [*a{n}]\n", n + 1);
    let dotted = format!("{}a = {{", "a.".repeat(60));
    for (language, text) in [
        (Language::Yaml, nested(DEPTH_MAX + 1)),
        (Language::Yaml, "[".repeat(100_000)),
        (Language::Yaml, "- ".repeat(100_000)),
        (Language::Yaml, format!("a0: &a0 1\n{}", (0..100).map(level).collect::<String>())),
        (Language::Json, nested(DEPTH_MAX + 1)),
        (Language::Toml, format!("a = {}", nested(100_000))),
        (Language::Toml, format!("[{}a]", "a.".repeat(100_000))),
        (Language::Toml, format!("{}{}", dotted.repeat(70), "}".repeat(70))),
    ] {
        assert!(refused(language, &text).contains("nested deeper than 64 levels"), "{language}");
    }
    read(Language::Yaml, &nested(DEPTH_MAX));
    read(Language::Json, &nested(DEPTH_MAX));
    read(Language::Toml, &format!("a = {}", nested(DEPTH_MAX - 1)));
    read(Language::Yaml, &format!("a: |\n  {}", "[".repeat(100)));
}

#[test]
fn a_schema_says_where_text_is_expected() {
    let root = json!({
        "properties": {
            "image": {"type": ["string", "null"]},
            "none": {"type": ["string", "null"]},
            "price": {"type": "number"},
            "free": true,
            "files": {"additionalProperties": {"$ref": "#/$defs/File"}},
            "settings": {"items": {"type": ["string", "number", "boolean"]}},
        },
        "$defs": {"File": {"anyOf": [
            {"type": "string"},
            {"properties": {"owner": {"type": "string"}, "secret": {"type": "boolean"}}},
            {"$ref": "#/$defs/File"},
        ]}},
    });
    let text = "image: 22.10\nnone:\nprice: 1.50\nfree: 1.50\nsettings: [1.10, 1.5, 0x10, true]\n\
        files: {a: true, b: {owner: 1000, secret: true}}";
    let expected = json!({
        "image": "22.10", "none": null, "price": 1.5, "free": 1.5, "settings": ["1.10", 1.5, 16, true],
        "files": {"a": "true", "b": {"owner": "1000", "secret": true}},
    });
    assert_eq!(read(Language::Yaml, text).conform(&root, &root), expected);
}
