//! `klamm apply` and `klamm export`.

use std::path::PathBuf;

use anyhow::{Result, anyhow, ensure};
use clap::Args;
use klamm_client::Error;
use klamm_client::runtime::TokioRuntime;
use klamm_declaration::{
    Applier, ApplyError, Change, DeclarationFile, Export, Plan, PlanOptions, Problems, hides_topics,
};

use crate::inventory::Tool;
use crate::support::exit::usage_error;
use crate::support::name_filters::Topics;
use crate::support::report::{counted, printable, row};
use crate::support::session::{Consent, Options, Session};

pub(crate) const EXAMPLES: &str = "\
Examples:
  klamm export > cluster.toml              start from what the cluster has
  klamm apply cluster.toml                 show the plan, and ask before carrying it out
  klamm apply cluster.toml --check         fail if the cluster differs from the file

A file looks like this:
  [topics.orders]
  partitions = 6
  config = { \"retention.ms\" = \"7d\" }

  [[acls]]
  allow = \"billing\"
  as = \"consumer\"
  topic = \"orders\"
  group = \"billing\"";

#[derive(Args)]
pub struct Apply {
    /// The TOML file, or - for stdin.
    file: PathBuf,
    /// Change nothing, and exit with 1 if the cluster differs from the file.
    #[arg(long, conflicts_with_all = ["yes", "dry_run", "reset_passwords"])]
    check: bool,
    /// Remove the other settings, quotas and ACLs of the topics, groups and principals in the file. No topic or user is deleted.
    #[arg(long)]
    prune: bool,
    /// Allow changes that move keys, can lose or expose records, or can lock you out, such as more partitions or a shorter retention.
    #[arg(long)]
    force: bool,
    /// Also set the passwords of the users that already exist.
    #[arg(long)]
    reset_passwords: bool,
    #[command(flatten)]
    consent: Consent,
    #[command(flatten)]
    pub(crate) options: Options,
}

#[derive(Args)]
pub struct ExportArgs {
    #[command(flatten)]
    topics: Topics,
    #[command(flatten)]
    pub(crate) options: Options,
}

pub(crate) async fn run(args: Apply, session: &mut Session) -> Result<()> {
    let file = DeclarationFile::read(&args.file).map_err(usage_error)?;
    let applier = Applier {
        admin: &session.admin().await?,
        runtime: &TokioRuntime::current(),
        declaration: &file.declaration,
        options: PlanOptions { prunes: args.prune, resets_passwords: args.reset_passwords },
    };

    let mut plan = applier.plan().await?;
    show(&plan, &file, session);
    if args.check {
        let differs = format!("the cluster differs from {}", file.name);
        Problems::check([plan.faults, plan.conflicts].concat())
            .map_err(|problems| explain_apply_error(problems.into(), &file, &differs))?;
        ensure!(plan.changes.is_empty() && !plan.has_lifted_retention, differs);
        session.report.done_one("the cluster matches", &file.name);
        return Ok(());
    }

    if !args.force {
        plan.faults.extend(plan.risks());
    }
    let passwords = file.passwords(&mut plan);
    applier
        .validate(&plan)
        .await
        .map_err(|error| explain_apply_error(error, &file, "nothing was changed"))?;

    let changes = counted(plan.changes.len(), "change");
    if plan.changes.is_empty() {
        session.report.done_one("the cluster matches", &file.name);
    } else if session.confirm(args.consent, &format!("make {changes}"))? {
        // The plan says nothing about what has been changed while the prompt was waiting.
        ensure!(
            args.consent.yes || applier.plan().await?.changes == plan.changes,
            "the cluster has changed meanwhile; run the command again"
        );
        let outcome = applier.execute(&plan, &passwords).await;
        outcome.map_err(|error| {
            explain_apply_error(
                error,
                &file,
                "the plan was not completed; run the command again to see what is left",
            )
        })?;
        session.report.done_one("made", changes);
    }
    Ok(())
}

/// Returns an error that states `consequence`, and then each problem with its line.
#[must_use]
pub fn explain_apply_error(error: ApplyError, file: &DeclarationFile, consequence: &str) -> anyhow::Error {
    match error {
        ApplyError::Refused(problems)
        | ApplyError::TooFewBrokers(problems)
        | ApplyError::Disturbed(problems) => {
            anyhow!("{consequence}:\n{}", problems.in_file(&file.name))
        }
        ApplyError::Cluster(cause) => anyhow!(cause).context(consequence.to_owned()),
        ApplyError::Unchecked(_) => error.into(),
    }
}

fn show(plan: &Plan, file: &DeclarationFile, session: &mut Session) {
    for warning in &plan.warnings {
        tracing::warn!("{}", printable(&warning.in_file(&file.name)));
    }
    let rows = plan.changes.iter().map(|Change { action, risk, .. }| {
        row![action.verb(), action.subject().to_string(), action.detail(), risk.map(|risk| risk.to_string())]
    });
    session.report.table("plan", "action subject change risk", rows);
}

pub(crate) async fn export(args: ExportArgs, session: &mut Session) -> Result<()> {
    let admin = session.admin().await?;
    let topics = args.topics.filter()?;
    let Export { declaration, mut omissions } = Export::read(&admin, &|name| topics.contains(name)).await?;
    if topics.selects_any_name() && hides_topics(&admin).await? {
        omissions.insert(
            "some topics".to_owned(),
            Error::Invalid("allow Describe on all topics, or name them with --topics".to_owned()),
        );
    }

    for (what, error) in &omissions {
        session.report.fail(format_args!("the export may lack {what}"), error);
    }
    session.hint(Tool::Export.omissions());
    print_declaration(&declaration.to_string(), session)
}

pub(crate) fn print_declaration(text: &str, session: &mut Session) -> Result<()> {
    session.report.has_any_success = true;
    if session.report.is_json {
        session.report.table("export", "toml", [row![text]]);
        return Ok(());
    }
    Ok(crate::support::terminal::print_stdout(text)?)
}
