//! Loops and batches among legitimate changes of the same tables. The stated selection must restore the twin, and the
//! proposed one must consist of the same transactions, or its preview must name the difference.

use super::{BATCH, DATABASE, SOURCE, Stage as _, compare, describe, physical::Servers, seeds};
use holdfast_integration::seed::{self, Rng};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};

const SETUP: &str = "
    CREATE SCHEMA app; CREATE TABLE app.customers (id int PRIMARY KEY, name text, score int DEFAULT 0, note int DEFAULT 0);
    CREATE TABLE app.orders (id serial PRIMARY KEY, customer int REFERENCES app.customers ON DELETE CASCADE);
    CREATE TABLE app.audit (operation text, customer int);
    INSERT INTO app.customers SELECT n, repeat('n', 80) FROM generate_series(1, 300) n;
    INSERT INTO app.orders (customer) SELECT id FROM app.customers, generate_series(1, id % 3 * (id % 7)) ORDER BY id;
    CREATE FUNCTION app.record() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN INSERT INTO app.audit VALUES (TG_OP, old.id); RETURN NULL; END';
    ANALYZE app.customers, app.orders;";
const AUDIT: &str = "CREATE TRIGGER record AFTER DELETE OR UPDATE OF score ON app.customers FOR EACH ROW EXECUTE FUNCTION app.record();";
const STATE: &str = "TABLE app.customers; TABLE app.orders; TABLE app.audit;";
/// Accidents affect only lower keys.
const FIRST_SAFE: u64 = 250;
const PAUSE: &str = "DO 'BEGIN PERFORM pg_sleep(0.2); END';";
const EXACT: &str = "proposed exactly";
const DIFFERENT: &str = "different, and named by the preview";

#[derive(Debug, Clone, Copy, PartialEq)]
enum Kind {
    DeleteLoop,
    UpdateLoop,
    DeleteBatches,
    UpdateBatches,
    ChildrenFirst,
}

struct Case {
    seed: u64,
    rng: Rng,
    kind: Kind,
    is_audited: bool,
    /// Prints `t` or `f`, for accidental or legitimate, and the ID of each transaction.
    history: String,
    twin_history: String,
    next_safe: u64,
    /// Whether a legitimate transaction has the shape and the pace of the accident.
    is_ambiguous: bool,
}

impl Case {
    fn new(seed: u64) -> Self {
        use Kind::*;
        let (mut rng, kind) = (
            Rng::new(seed),
            [
                DeleteLoop,
                UpdateLoop,
                DeleteBatches,
                UpdateBatches,
                ChildrenFirst,
            ][(seed % 5) as usize],
        );
        let (rows, is_audited, is_explicit) = (175 + rng.below(70), rng.chance(0.5), rng.chance(0.5));
        let (mut statements, mut done) = (Vec::new(), 0);
        while done < rows {
            let last = rows.min(
                done + match kind {
                    DeleteLoop | UpdateLoop => 1,
                    DeleteBatches | UpdateBatches => 5 + rng.below(36),
                    ChildrenFirst => rows,
                },
            );
            let keys = format!("BETWEEN {} AND {last}", done + 1);
            let both = [
                format!("DELETE FROM app.orders WHERE customer {keys};"),
                format!("DELETE FROM app.customers WHERE id {keys};"),
            ];
            match kind {
                UpdateLoop | UpdateBatches => {
                    statements.push(format!("UPDATE app.customers SET score = -1 WHERE id {keys};"))
                }
                ChildrenFirst => statements.extend(both),
                // An ORM deletes the children itself.
                DeleteLoop | DeleteBatches => statements.push(both[usize::from(!is_explicit)..].concat()),
            }
            done = last;
        }
        let mut case = Self {
            seed,
            rng,
            kind,
            is_audited,
            history: String::new(),
            twin_history: String::new(),
            next_safe: FIRST_SAFE,
            is_ambiguous: false,
        };
        (0..3).for_each(|_| case.work(false));
        case.history += PAUSE;
        for statement in &statements {
            case.add(statement, true);
            if case.rng.chance(3.0 / statements.len().max(4) as f64) {
                case.work(true);
            }
        }
        for _ in 0..2 {
            case.history += PAUSE;
            case.work(false);
        }
        case
    }

    fn add(&mut self, statement: &str, is_accident: bool) {
        self.history += &format!("BEGIN; {statement} SELECT {is_accident}, txid_current(); COMMIT;\n");
    }

    fn updates(&self) -> bool {
        matches!(self.kind, Kind::UpdateLoop | Kind::UpdateBatches)
    }

    fn work(&mut self, is_during: bool) {
        self.next_safe += 1;
        let (safe, updates_singly) = (self.next_safe, self.kind == Kind::UpdateLoop);
        // An accidental update shares its rows with this work.
        let edited = if self.updates() {
            1 + self.rng.below(safe)
        } else {
            safe
        };
        let (statement, is_alike) = match self.rng.index(5) {
            0 => (
                format!("INSERT INTO app.customers VALUES ({});", 1000 + safe),
                false,
            ),
            1 => (
                format!("UPDATE app.customers SET note = note + 1 WHERE id = {edited};"),
                updates_singly && !self.is_audited,
            ),
            2 => (
                format!("UPDATE app.customers SET score = 5 WHERE id = {safe};"),
                updates_singly,
            ),
            3 => (
                format!("DELETE FROM app.customers WHERE id = {safe};"),
                self.kind == Kind::DeleteLoop,
            ),
            _ => (
                format!(
                    "DELETE FROM app.orders WHERE id = (SELECT max(id) FROM app.orders WHERE customer >= {safe});"
                ),
                false,
            ),
        };
        self.is_ambiguous |= is_during && is_alike;
        self.add(&statement, false);
        self.twin_history += &statement;
    }

    fn named(&self, script: &str) -> String {
        script.replace("app", &format!("case{}", self.seed))
    }
}

#[test]
fn bursts_are_undone_among_legitimate_changes() {
    let cases = Vec::from_iter(seeds("bursts", seed::count(10, 300)).map(Case::new));
    let count = cases.len();
    let (servers, mut results) = (Servers::start(15), BTreeMap::<&str, usize>::new());
    for batch in cases.chunks(BATCH) {
        let setup = String::from_iter(
            batch
                .iter()
                .map(|case| case.named(&[SETUP, if case.is_audited { AUDIT } else { "" }].concat())),
        );
        let now = servers.reset(&setup);
        let logs = Vec::from_iter(
            batch
                .iter()
                .map(|case| servers.run(servers.live(), DATABASE, &case.named(&case.history))),
        );
        let items = servers.shop.events(&["--all", "--since", &now]);
        let by_xid = BTreeMap::from_iter(
            items
                .iter()
                .map(|item| (text(&item["detail"]).split(' ').nth(1).unwrap(), item)),
        );
        for (case, log) in batch.iter().zip(&logs) {
            let transactions = Vec::from_iter(
                log.lines()
                    .filter_map(|line| Some((line.starts_with('t'), *by_xid.get(&line[2..])?))),
            );
            let result = check(&servers, case, &transactions).unwrap_or_else(|failure| {
                println!("HOLDFAST_SEED={} ({:?}): {failure}\n", case.seed, case.kind);
                "failed"
            });
            *results.entry(result).or_default() += 1;
        }
    }
    println!("{count} cases: {results:#?}");
    assert!(!results.contains_key("failed"), "see the cases above");
    // A stalled machine changes the pace, so only a large sample has a required share.
    assert!(results[EXACT] >= results.get(DIFFERENT).unwrap_or(&0) * if count >= 100 { 9 } else { 0 });
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap()
}

fn position(id: &str) -> u64 {
    u64::from_str_radix(id.split('-').nth(2).unwrap(), 16).unwrap()
}

/// `transactions` has the listed item of each, and whether it is accidental.
fn check(servers: &Servers, case: &Case, transactions: &[(bool, &Value)]) -> Result<&'static str, String> {
    let ids = |is_wanted: &dyn Fn(bool, &Value) -> bool| {
        Vec::from_iter(
            transactions
                .iter()
                .filter(|(is_accident, item)| is_wanted(*is_accident, item))
                .map(|(_, item)| text(&item["id"])),
        )
    };
    let (accident, legitimate) = (
        ids(&|is_accident, _| is_accident),
        ids(&|is_accident, _| !is_accident),
    );
    let event = text(
        &transactions
            .iter()
            .find(|(_, item)| item["id"] == accident[accident.len() / 2])
            .unwrap()
            .1["incident"],
    );
    let (proposed, last) = (
        ids(&|_, item| item["incident"] == event),
        accident[accident.len() - 1],
    );
    let result = if proposed == accident {
        EXACT
    } else if case.is_ambiguous {
        "not distinguishable in the WAL"
    } else {
        // An update of another column at an edge would stop the preview.
        let column: &[&str] = if case.updates() {
            &["--column", "score"]
        } else {
            &[]
        };
        let options = [&["--dry-run", "--skip-conflicts", "-o", "json"], column].concat();
        let preview = servers.shop.undo(event, &options);
        // A stall before a short last batch makes the preview ask for it.
        if preview.code != 0 && preview.stderr.contains(&format!("--include {last}")) {
            return check_stated(servers, case, &accident, &legitimate).map(|()| DIFFERENT);
        }
        let preview = preview.ok().json();
        let is_within = |id: &str, extent: &Value| {
            (position(text(&extent["first"]))..=position(text(&extent["last"]))).contains(&position(id))
        };
        let is_named = |id: &str| match accident.contains(&id) {
            true => preview["left_out"]
                .as_array()
                .unwrap()
                .iter()
                .any(|extent| is_within(id, extent)),
            // It moves an edge that the preview shows.
            false => {
                !(position(accident[0])..=position(last)).contains(&position(id))
                    && is_within(id, &preview["selected"])
            }
        };
        let difference = &BTreeSet::from_iter(&proposed) ^ &BTreeSet::from_iter(&accident);
        println!(
            "HOLDFAST_SEED={} ({:?}): {} proposed, {} accidental",
            case.seed,
            case.kind,
            proposed.len(),
            accident.len()
        );
        if let Some(id) = difference.into_iter().find(|id| !is_named(id)) {
            return Err(format!("the preview does not name {id}: {preview}"));
        }
        DIFFERENT
    };
    check_stated(servers, case, &accident, &legitimate).map(|()| result)
}

/// Undoes the range of the accident without the legitimate transactions, and compares the result with the twin.
fn check_stated(
    servers: &Servers,
    case: &Case,
    accident: &[&str],
    legitimate: &[&str],
) -> Result<(), String> {
    let last = accident[accident.len() - 1];
    let operation = if case.updates() {
        "update"
    } else {
        "delete --table app.orders"
    };
    let stated = case.named(&format!("undo {SOURCE} --yes --from {} --through {last} --table app.customers --operation {operation} --exclude {} --into", accident[0], legitimate.join(",")));
    let undone = servers
        .shop
        .world
        .cluster
        .ctl(stated.split(' ').chain([servers.shop.url().as_str()]));
    if undone.code != 0 {
        return Err(describe(&undone) + &undone.text());
    }
    let twin = servers.run(
        &servers.twin,
        DATABASE,
        &case.named(&(case.twin_history.clone() + STATE)),
    );
    compare(
        "after the undo",
        &twin,
        &servers.run(servers.live(), DATABASE, &case.named(STATE)),
    )
}
