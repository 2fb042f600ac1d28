//! Tests of the rules, their checks and the proposal.

use super::{
    Rules,
    plan::{Plan, Problems},
    proposal,
    schema::{Check, Class, Column, ForeignKey, Name, Table},
    strings,
};

const RULES: &str = r#"[public.users]
id = "keep"
email = "email"
born = { replace = "2000-01-01" }
[public.orders]
buyer = "email"
day = "keep"
"#;

fn name(table: &str) -> Name {
    Name("public".into(), table.into())
}

fn schema() -> Vec<Table> {
    let column = |name: &str, class, type_name: &str| Column {
        name: name.into(),
        type_name: type_name.into(),
        class,
        ..Column::default()
    };
    let users = Table {
        name: name("users"),
        root: name("users"),
        columns: vec![
            Column {
                has_sequence: true,
                ..column("id", Class::Integer, "integer")
            },
            Column {
                is_unique: true,
                ..column("email", Class::Text, "text")
            },
            Column {
                is_required: true,
                ..column("born", Class::Scalar, "date")
            },
            Column {
                is_generated: true,
                ..column("search", Class::Other, "tsvector")
            },
        ],
        ..Table::default()
    };
    let orders = Table {
        name: name("orders"),
        root: name("orders"),
        is_partitioned: true,
        columns: vec![
            column("buyer", Class::Text, "text"),
            Column {
                is_partition_key: true,
                ..column("day", Class::Scalar, "date")
            },
        ],
        foreign_keys: vec![ForeignKey {
            name: "by_email".into(),
            parent: name("users"),
            columns: vec![("buyer".into(), "email".into())],
        }],
        ..Table::default()
    };
    let partition = Table {
        name: name("orders_2027"),
        is_partitioned: false,
        ..orders.clone()
    };
    vec![users, orders, partition]
}

fn checked(rules: &Rules, schema: &[Table]) -> crate::Result<Plan> {
    let mut problems = Problems::default();
    let plan = Plan::new(rules, schema, None, &mut problems);
    problems.check(rules).map(|()| plan)
}

fn plan(text: &str) -> Result<Plan, String> {
    let rules = Rules::parse("rules.toml", text);
    (rules.and_then(|rules| checked(&rules, &schema()))).map_err(|error| error.to_string())
}

#[test]
fn partitions_inherit_rules_and_generated_columns_are_not_read() {
    let tables = plan(RULES).unwrap().tables;
    assert!(!tables[0].query.contains("search"));
    assert!(tables[2].query.contains(r#"holdfast_mask.email("buyer"::text"#));
    assert!(tables[2].query.contains(r#"FROM ONLY "public"."orders_2027""#));
}

#[test]
fn missing_and_wrong_rules_are_refused_with_their_lines() {
    let (born, email) = (r#"born = { replace = "2000-01-01" }"#, r#"email = "email""#);
    for (old, new, expected) in [
        (
            born,
            "",
            "copied: rules.toml has 1 problem: column public.users.born has no rule",
        ),
        (
            "[public.orders]",
            "[public.order]",
            "table public.orders has no rules",
        ),
        (
            "[public.orders]",
            "[public.orders_2027]",
            "line 5: public.orders_2027 is a partition",
        ),
        (born, r#"born = "scramble""#, "line 4: unknown variant"),
        (born, r#"born = "omit""#, "line 4: only"),
        (
            born,
            r#"born = "empty""#,
            "line 4: public.users.born must not be null",
        ),
        (
            born,
            r#"born = "phone""#,
            "line 4: public.users.born has the type date",
        ),
        (
            born,
            r#"search = "keep""#,
            "line 4: column public.users.search is generated",
        ),
        (
            email,
            r#"email = "city""#,
            "line 3: public.users.email is part of a unique key",
        ),
        (
            email,
            r#"email = "keep-text""#,
            "line 6: public.orders.buyer needs the rule of public.users.email",
        ),
        (
            r#"id = "keep""#,
            r#"id = "pseudonym""#,
            "line 2: public.users.id has a sequence",
        ),
        (
            r#"id = "keep""#,
            r#""*" = "omit""#,
            "line 6: public.orders.buyer must be empty",
        ),
        (
            r#"day = "keep""#,
            r#"day = "empty""#,
            "line 7: public.orders.day is a partition key",
        ),
    ] {
        let error = plan(&RULES.replace(old, new)).err().unwrap_or_default();
        assert!(error.contains(expected), "{new}: {error}");
    }
}

#[test]
fn a_kept_column_needs_a_new_rule_when_its_type_can_hold_more() {
    for (rule, class, needed) in [
        ("keep", Class::Scalar, None),
        ("keep", Class::Text, Some("`keep-text`")),
        ("keep", Class::Other, Some("`keep-any`")),
        ("keep-text", Class::Integer, None),
        ("keep-text", Class::CaselessText, None),
        ("keep-text", Class::Other, Some("`keep-any`")),
        ("keep-any", Class::Other, None),
    ] {
        let mut tables = schema();
        tables[0].columns[0].class = class;
        let text = RULES.replace(r#"id = "keep""#, &format!("id = {rule:?}"));
        let rules = Rules::parse("rules.toml", &text).unwrap();
        match (checked(&rules, &tables).err(), needed) {
            (None, None) => {}
            (Some(error), Some(needed)) => assert!(error.to_string().contains(needed), "{error}"),
            (error, _) => panic!("{rule} for {class:?}: {error:?}"),
        }
    }
}

#[test]
fn json_is_never_proposed_for_keeping() {
    let mut tables = schema();
    tables[0].columns[0].class = Class::Other;
    tables[0].columns[0].type_name = "jsonb".into();
    let (text, _) = proposal::write(&tables);
    assert!(text.contains(r#"id = "review" # jsonb"#), "{text}");
}

#[test]
fn names_of_objects_are_copied_with_their_schema() {
    let mut tables = schema();
    tables[0].columns[0].names_objects = true;
    let rules = Rules::parse("rules.toml", RULES).unwrap();
    let plan = checked(&rules, &tables).unwrap();
    assert!(plan.tables[0].query.contains(r#"holdfast_mask.qualified("id")"#));
}

#[test]
fn the_result_of_an_expression_is_not_truncated() {
    let mut tables = schema();
    tables.truncate(1);
    tables[0].columns[1].type_name = "character varying(5)".into();
    tables[0].columns[1].len_max = Some(5);
    let text = "[public.users]\nid = 'keep'\nborn = 'keep'\nemail = { sql = 'md5(email)' }";
    let rules = Rules::parse("rules.toml", text).unwrap();
    let plan = checked(&rules, &tables).unwrap();
    assert!(plan.tables[0].query.contains("CAST((md5(email)\n) AS text)"));
}

#[test]
fn the_elements_of_an_array_are_not_truncated() {
    let mut tables = schema();
    tables.truncate(1);
    tables[0].columns[1].type_name = "character varying(5)[]".into();
    tables[0].columns[1].class = Class::Other;
    tables[0].columns[1].is_text_array = true;
    let text = "[public.users]\nid = 'keep'\nborn = 'keep'\nemail = { sql = 'email || email' }";
    let rules = Rules::parse("rules.toml", text).unwrap();
    let plan = checked(&rules, &tables).unwrap();
    assert!(
        plan.tables[0]
            .query
            .contains("CAST((email || email\n) AS text[])")
    );
}

#[test]
fn an_omitted_table_selects_no_value() {
    let tables = plan("[public.users]\n'*' = 'omit'\n[public.orders]\nbuyer = 'empty'\nday = 'keep'")
        .unwrap()
        .tables;
    assert!(
        tables[0]
            .query
            .starts_with(r#"SELECT NULL AS "id", NULL AS "email""#)
    );
    assert!(tables[0].query.ends_with("LIMIT 0\n"));
}

#[test]
fn a_proposal_stops_the_copy_until_it_is_reviewed() {
    let (text, undecided) = proposal::write(&schema());
    assert_eq!(undecided, 2, "{text}");
    assert!(
        plan(&text)
            .err()
            .unwrap()
            .contains("needs a rule instead of \"review\"")
    );
    let reviewed = text
        .replace(r#"born = "review""#, r#"born = "keep""#)
        .replace(r#"buyer = "review""#, r#"buyer = "email""#);
    assert!(plan(&reviewed).is_ok(), "{reviewed}");
}

#[test]
fn personal_numbers_are_not_proposed_for_keeping_in_any_style_of_name() {
    for name in ["dateOfBirth", "CardNumber", "phone2", "tax id", "userSSN"] {
        let mut tables = schema();
        tables[0].columns[0].name = name.into();
        assert_eq!(proposal::write(&tables).1, 3, "{name}");
    }
}

#[test]
fn a_reference_to_a_generated_column_need_not_be_kept() {
    let mut tables = schema();
    tables.truncate(2);
    tables[1].foreign_keys[0].columns[0].1 = "search".into();
    let rules = Rules::parse("rules.toml", RULES).unwrap();
    assert!(checked(&rules, &tables).is_ok());
}

#[test]
fn a_check_that_depends_on_the_nulls_of_a_row_is_left_to_the_target() {
    let mut tables = schema();
    tables[0].columns[0].has_sequence = false;
    tables[0].checks.push(Check {
        name: "one_of".into(),
        condition: "num_nonnulls(id, email) = 1".into(),
        columns: vec!["id".into(), "email".into()],
    });
    let text = RULES.replace(r#"id = "keep""#, r#"id = "pseudonym""#);
    let rules = Rules::parse("rules.toml", &text).unwrap();
    let probes = checked(&rules, &tables).unwrap().probes;
    assert!(probes.iter().all(|probe| !probe.query.contains("num_nonnulls")));
}

#[test]
fn strings_bodies_and_long_numbers_need_rules() {
    let cases: [(&str, &[&str]); 8] = [
        (
            r#""it's é" text DEFAULT 'o''clock', b DEFAULT E'a\\'"#,
            &["o'clock", r"a\\"],
        ),
        (
            "SET app.key TO 'one' AS $_$ 'two' $$ -- $1 $_$;",
            &["one", " 'two' $$ -- $1 "],
        ),
        ("RETURN ($1 + $2) = 123456789 AND t20270101 > 255", &["123456789"]),
        ("DEFAULT nextval('public.ids'::regclass), b DEFAULT '{}'", &[]),
        ("p FOR VALUES FROM ('2027-01-01 00:00:00+00') TO (20000000)", &[]),
        ("p FOR VALUES FROM ('alice') TO (MAXVALUE)", &["alice"]),
        ("p FOR VALUES IN ('123-45-6789')", &["123-45-6789"]),
        ("é 'not closed", &["not closed"]),
    ];
    for (statement, expected) in cases {
        let texts = Vec::from_iter(strings::find(statement).into_iter().map(|found| found.text));
        assert_eq!(texts, expected, "{statement}");
    }
}

#[test]
fn the_file_and_the_count_precede_a_long_list_of_problems() {
    let mut problems = Problems::default();
    for line in 1..=25 {
        problems.add(line, "wrong".into());
    }
    let rules = Rules::parse("rules.toml", RULES).unwrap();
    let error = problems.check(&rules).unwrap_err().to_string();
    assert!(
        error.contains("rules.toml has 25 problems: line 1: wrong;"),
        "{error}"
    );
    assert!(error.ends_with("line 8: wrong; and 17 more"), "{error}");
}

#[test]
fn the_column_of_a_string_is_never_taken_from_another_string() {
    let statement = "CREATE TABLE t (\n    a text DEFAULT ('one\n    secret' || 'two'),\n    \
        \"B c\" text DEFAULT 'three',\n    CONSTRAINT d CHECK (a <> 'four'),\n    e text\n)\nWITH (f='five');";
    let found = strings::find(statement);
    let columns = Vec::from_iter(found.iter().map(|found| found.column.as_deref()));
    assert_eq!(columns, [Some("a"), Some("a"), Some("\"B c\""), None, None]);
}

#[test]
fn only_plain_words_are_proposed_for_keeping() {
    for (statement, expected) in [
        ("state text DEFAULT 'in_progress'", true),
        ("password text DEFAULT 'hunter'", false),
        ("owner text DEFAULT 'Alice'", false),
        ("header text DEFAULT 'sk_live_4ec39'", false),
    ] {
        assert_eq!(
            proposal::is_label(&strings::find(statement)[0]),
            expected,
            "{statement}"
        );
    }
}

#[test]
fn a_replaced_label_cannot_remain_inside_a_larger_value() {
    let mut tables = schema();
    tables[0].columns.push(Column {
        name: "managers".into(),
        type_name: "manager[]".into(),
        class: Class::Other,
        labels: vec!["Alice".into()],
        ..Column::default()
    });
    let replace = r#"{ replace = "Eve" }"#;
    for (column, label, is_refused) in [
        (r#""keep-any""#, replace, true),
        (r#"{ sql = "managers[1:1]" }"#, replace, true),
        (r#"{ replace = "{Alice}" }"#, replace, true),
        (r#"{ replace = "{}" }"#, replace, false),
        (r#""empty""#, replace, false),
        (r#""keep-any""#, r#""keep""#, false),
    ] {
        let text = RULES.replace(
            "[public.orders]",
            &format!("managers = {column}\n[public.orders]"),
        );
        let text = format!("{text}[holdfast_mask.strings]\nAlice = {label}");
        let rules = Rules::parse("rules.toml", &text).unwrap();
        let error = checked(&rules, &tables).err().map(|error| error.to_string());
        assert_eq!(error.is_some(), is_refused, "{text}");
        if let Some(error) = error {
            let expected = "line 5: public.users.managers can contain the enum label that line 10 replaces";
            assert!(error.contains(expected) && !error.contains("Alice"), "{error}");
        }
    }
}
