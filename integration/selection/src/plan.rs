//! Divides the budget between the rotating share and the scenarios for the changed folders.

use crate::{
    Scenario,
    changes::{Effect, effects},
};
use std::{cmp::Reverse, fmt};

/// The CPU seconds for scenarios that did not change.
pub(crate) const BUDGET_SECONDS: u32 = 600;
/// The number of shares. One of them should take about half of the budget.
pub(crate) const SHARES: usize = 20;

/// Whether a scenario runs, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Decision {
    /// It changed after the baseline, or did not pass there. The budget does not apply.
    Changed,
    /// It is in the seed's share, or fills the rest of the budget.
    Rotation,
    /// It tests a changed folder.
    Related,
    /// It does not run.
    Deferred,
}

impl fmt::Display for Decision {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Changed => "changed",
            Self::Rotation => "rotation",
            Self::Related => "related",
            Self::Deferred => "deferred",
        })
    }
}

/// Returns a decision for each scenario. The changed files are relative to the workspace.
pub fn plan(scenarios: &[Scenario], changed_files: &[&str], seed: u64) -> Vec<Decision> {
    let effects = strongest_effects(scenarios, changed_files);
    let shares = assign_shares(scenarios);
    let current_share = (seed % SHARES as u64) as usize;
    let mut decisions = vec![Decision::Deferred; scenarios.len()];
    let (mut spent, mut candidates) = (0, Vec::new());
    for (index, scenario) in scenarios.iter().enumerate() {
        if effects[index] == Effect::Changed || scenario.cost.is_none() {
            decisions[index] = Decision::Changed;
        } else if shares[index] == current_share {
            // The share always runs completely, so that an expensive scenario cannot be deferred forever.
            decisions[index] = Decision::Rotation;
            spent += scenario.seconds();
        } else {
            candidates.push(index);
        }
    }

    candidates.sort_by_cached_key(|&index| (Reverse(effects[index]), random_rank(&scenarios[index], seed)));
    for index in candidates {
        if spent + scenarios[index].seconds() <= BUDGET_SECONDS {
            spent += scenarios[index].seconds();
            decisions[index] = match effects[index] {
                Effect::Related => Decision::Related,
                _ => Decision::Rotation,
            };
        }
    }
    decisions
}

fn strongest_effects(scenarios: &[Scenario], changed_files: &[&str]) -> Vec<Effect> {
    let modules: Vec<String> = scenarios.iter().map(Scenario::module).collect();
    let mut strongest = vec![Effect::Unrelated; scenarios.len()];
    for file in changed_files {
        for (strongest, effect) in strongest.iter_mut().zip(effects(file, &modules)) {
            *strongest = effect.max(*strongest);
        }
    }
    strongest
}

/// Returns the share of each scenario. Starting with the most expensive, each one joins the cheapest share.
fn assign_shares(scenarios: &[Scenario]) -> Vec<usize> {
    let mut order = Vec::from_iter(0..scenarios.len());
    order.sort_by_key(|&index| (Reverse(scenarios[index].cost), scenarios[index].id()));
    let (mut shares, mut totals) = (vec![0; scenarios.len()], [0; SHARES]);
    for index in order {
        let cheapest = (0..SHARES).min_by_key(|&share| totals[share]).unwrap_or(0);
        totals[cheapest] += scenarios[index].seconds();
        shares[index] = cheapest;
    }
    shares
}

fn random_rank(scenario: &Scenario, seed: u64) -> [u8; 32] {
    blake3::hash(format!("{seed} {}", scenario.id).as_bytes()).into()
}
