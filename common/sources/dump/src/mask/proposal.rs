//! Proposes masking rules from the names and types of columns. It never proposes to keep free text or JSON.

use super::schema::{Class, Column, Table, toml_key};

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

fn propose(column: &Column) -> &'static str {
    let name = format!("_{}_{}_", column.name.to_lowercase(), snake_case(&column.name));
    let mentions = |words: &str| {
        words
            .split_whitespace()
            .any(|word| name.contains(&format!("_{word}_")))
    };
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
