//! Prints the decision, the recorded seconds and the name of each scenario, separated by tabs.

use anyhow::{Context, Result, bail};
use holdfast_test_selection::{parse_scenarios, plan};
use std::{
    env, fs,
    io::{self, Write},
};

fn main() -> Result<()> {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let [seed, scenarios, baseline, changed_files] = arguments.as_slice() else {
        bail!("usage: holdfast-select-tests SEED SCENARIOS_FILE BASELINE_FILE CHANGES_FILE");
    };
    let read = |path: &str| fs::read_to_string(path).with_context(|| format!("cannot read {path}"));
    let seed = seed.parse().context("the seed is not a number")?;
    let scenarios = parse_scenarios(&read(scenarios)?, &read(baseline)?)?;
    let changed_files = read(changed_files)?;
    let decisions = plan(&scenarios, &Vec::from_iter(changed_files.lines()), seed);
    let mut output = io::stdout().lock();
    for (scenario, decision) in scenarios.iter().zip(decisions) {
        writeln!(output, "{decision}\t{}\t{}", scenario.seconds(), scenario.id())?;
    }
    Ok(())
}
