"""Options, arguments and parameter types that several subcommands share."""
