//! Proposes masking rules from the names and types of columns. It never proposes to keep free text or JSON.

use super::{
    SCHEMA,
    rules::STRINGS,
    schema::{Class, Column, Table, toml_key},
    strings::{self, Found},
};
use crate::database::rewrite::Entry;
use std::collections::HashSet;

const REVIEW: &str = "review";
/// The rules for text columns, by words in their names. The first match applies.
const TEXT_RULES: [(&str, &str); 9] = [
    (
        "password passwd secret token apikey api_key username login",
        "pseudonym",
    ),
    ("email e_mail", "email"),
    ("first_name firstname given_name", "first-name"),
    ("last_name lastname surname family_name", "last-name"),
    ("full_name fullname display_name", "full-name"),
    ("phone telephone mobile fax", "phone"),
    ("street", "street"),
    ("city", "city"),
    ("comment note notes biography bio", "sentence"),
];
/// Words in the names of numbers and dates that can describe a person.
const PERSONAL_WORDS: &str = "birth birthday birthdate born dob age gender sex salary income ssn tax passport card iban \
    pin token secret key phone mobile zip postcode latitude longitude lat lon lng";
/// The kinds of entry whose words are usually states or categories.
const WITH_LABELS: [&str; 6] = ["TYPE", "DOMAIN", "TABLE", "DEFAULT", "CHECK CONSTRAINT", "INDEX"];
const LABEL_LEN_MAX: usize = 24;
/// The number of characters by which the user can recognise a string that is not shown.
const SHOWN_LEN: usize = 3;

/// Returns the text of a file of rules, and the number of columns that the user must review.
pub(super) fn write(schema: &[Table]) -> (String, usize) {
    let mut text = format!(
        "# Masking rules. Check every rule, and replace each \"{REVIEW}\".\n\
         # \"keep\" copies numbers, times and the like; \"keep-text\" also text; \"keep-any\" also JSON and other types.\n"
    );
    let mut undecided = 0;
    for table in schema.iter().filter(|table| table.name == table.root) {
        text += &format!("\n[{}]\n", table.name);
        for column in table.stored_columns() {
            let rule = propose(column);
            undecided += usize::from(rule == REVIEW);
            let type_name = column.type_name.replace(char::is_control, " ");
            text += &format!("{} = \"{rule}\" # {type_name}\n", toml_key(&column.name));
        }
    }
    (text, undecided)
}

/// Returns the section for the strings in definitions, and the number of those that the user must review.
pub(super) fn write_strings(entries: &[Entry]) -> (String, usize) {
    let mut text = format!(
        "\n# Strings in definitions, each under the first object that contains it. Read that definition before you keep one.\n\
         # The key is the string or its digest, and the rule is \"keep\", {{ replace = \"TEXT\" }} or \"omit\".\n\
         [{SCHEMA}.{STRINGS}]\n"
    );
    let mut listed = HashSet::new();
    let mut undecided = 0;
    for entry in entries {
        for found in strings::of_entry(entry) {
            let (digest, object) = (found.digest(), found.place(entry));
            if entry.is_any(&["COMMENT"]) {
                text += &format!("# {digest} = \"keep\" # {object}\n");
                continue;
            }
            if !listed.insert(digest.clone()) {
                continue;
            }
            if entry.is_any(&WITH_LABELS) && is_label(&found) {
                text += &format!("{} = \"keep\" # {object}\n", toml_key(&found.text));
            } else {
                // The file may be shared, so it does not show a possible secret.
                let len = found.text.chars().count();
                let start = String::from_iter(found.text.trim_start().chars().take(SHOWN_LEN.min(len / 2)));
                text += &format!("{digest} = \"{REVIEW}\" # {object}: {start:?}..., {len} characters\n");
                undecided += 1;
            }
        }
    }
    (text, undecided)
}

/// Whether a string is a short word in lower case, and no name before it suggests a secret or a person.
pub(super) fn is_label(found: &Found) -> bool {
    found.text.len() <= LABEL_LEN_MAX
        && (found.text.bytes()).all(|byte| byte.is_ascii_lowercase() || byte == b'_')
        && !mentions(&found.context, PERSONAL_WORDS)
        && !TEXT_RULES
            .iter()
            .any(|(words, _)| mentions(&found.context, words))
}

fn mentions(name: &str, words: &str) -> bool {
    let name = format!("_{}_{}_", name.to_lowercase(), snake_case(name));
    words
        .split_whitespace()
        .any(|word| name.contains(&format!("_{word}_")))
}

fn propose(column: &Column) -> &'static str {
    let mentions = |words: &str| mentions(&column.name, words);
    match column.class {
        Class::Integer | Class::Uuid | Class::Scalar if !mentions(PERSONAL_WORDS) => "keep",
        Class::Text | Class::CaselessText => match TEXT_RULES.iter().find(|(words, _)| mentions(words)) {
            Some((_, rule)) if column.is_unique && *rule != "email" => "pseudonym",
            Some((_, rule)) => rule,
            None => REVIEW,
        },
        _ => REVIEW,
    }
}

/// The words of a name such as `dateOfBirth` or `Phone 2`, in lower case and separated by underscores.
fn snake_case(name: &str) -> String {
    let (mut words, mut follows_lowercase) = (String::new(), false);
    for character in name.chars() {
        if !character.is_alphabetic() || (follows_lowercase && character.is_uppercase()) {
            words.push('_');
        }
        if character.is_alphabetic() {
            words.extend(character.to_lowercase());
        }
        follows_lowercase = character.is_lowercase();
    }
    words
}
