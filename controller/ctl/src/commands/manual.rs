//! `completion` and `man`: generate shell completions and manual pages from the clap definition, so that they always
//! match this binary.

use crate::{
    cli::{Cli, ManArgs},
    output::print_bytes,
};
use clap::CommandFactory as _;
use clap_complete::Shell;
use holdfast_core::{
    Result,
    fault::{io, not_found},
    message,
};

const PROGRAM: &str = "holdfastctl";

pub(crate) fn completion(shell: Shell) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), PROGRAM, &mut script);
    print_bytes(&script)
}

pub(crate) fn man(args: &ManArgs) -> Result<()> {
    let mut command = Cli::command();
    // Gives subcommands their fully qualified names.
    command.build();
    if let Some(dir) = &args.dir {
        std::fs::create_dir_all(dir)
            .and_then(|()| clap_mangen::generate_to(command, dir))
            .map_err(io(format!("write manual pages to {}", dir.display())))?;
        message!(
            "Wrote the manual pages to {}. To read them: man {PROGRAM}",
            dir.display()
        );
        return Ok(());
    }
    let mut page = &command;
    for name in &args.command {
        page = page.find_subcommand(name).ok_or_else(|| {
            let problem = format!("unknown command {:?}", args.command.join(" "));
            not_found(problem).with_hint(format!("{PROGRAM} help"))
        })?;
    }
    let mut text = Vec::new();
    clap_mangen::Man::new(page.clone())
        .render(&mut text)
        .map_err(io("write a manual page"))?;
    print_bytes(&text)
}
