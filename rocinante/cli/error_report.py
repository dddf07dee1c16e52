"""Turns the exception of a failed command into a one-line error and an exit status."""

from collections.abc import Sequence
from difflib import SequenceMatcher
from typing import Any, Final

import typer

from rocinante import errors
from rocinante.cli import PROGRAM
from rocinante.cli.common import error_hint, exit_status_for
from rocinante.cli.help import GLOBAL_OPTIONS_TITLE
from rocinante.cli.output import print_failure, write_stdout

_OPTION_SUGGESTIONS: Final = {"--max": "--limit", "--host": "--cluster"}
"""Maps commonly guessed option names to the actual options, for suggestions."""
_LOCAL_OPTION_SIMILARITY_MIN: Final = 0.6
_GLOBAL_OPTION_SIMILARITY_MIN: Final = 0.8
"""Minimum similarity for suggesting one of the command's own options, or a global option, in place of an unknown
one."""
_FREE_TEXT_ARGUMENTS: Final = frozenset({"KEY", "VALUE", "PREFIX"})
"""Arguments whose values may start with a dash."""


def report_error(error: Exception) -> int:
    """Prints an error as one line on standard error (one line per problem for a ConfigError) and returns the exit
    status."""
    if isinstance(error, typer.TyperException):
        return _report_usage_error(error)
    if isinstance(error, errors.RocinanteError):
        advice = error_hint(error)
        print_failure(f"{error.message.rstrip('.')}" + (f"; {advice}" if advice else ""), error.code, error.reason)
        return exit_status_for(error)
    if isinstance(error, errors.ConfigError):
        for problem in error.problems:
            print_failure(problem, errors.Code.INVALID_ARGUMENT)
        return errors.EXIT_USAGE
    if isinstance(error, errors.StorageError | errors.DataDirectoryError):
        print_failure(str(error))
        if isinstance(error, errors.StorageError):
            return errors.EXIT_STORAGE
        return errors.EXIT_TEMPORARY if isinstance(error, errors.DirectoryUnavailableError) else errors.EXIT_DATA
    if isinstance(error, OSError):
        filename_prefix = f"{error.filename}: " if error.filename else ""
        print_failure(f"{filename_prefix}{error.strerror or error}")
        return errors.EXIT_FAILED
    if isinstance(error, typer.Abort):
        print_failure("aborted")
        return errors.EXIT_FAILED
    print_failure(f"internal error, please report it: {type(error).__name__}: {error}")
    return errors.EXIT_FAILED


def _report_usage_error(error: Any) -> int:
    ctx = getattr(error, "ctx", None)
    path = ctx.command_path if ctx is not None else PROGRAM
    command_name = path.removeprefix(PROGRAM).strip()
    if type(error).__name__ == "NoArgsIsHelpError":
        write_stdout(f"{error.message}\n")
        error.message = ""
    if getattr(getattr(error, "param", None), "param_type_name", "") == "option" and not error.param_hint:
        error.param_hint = f"'{error.param.opts[0]}'"  # omit the short name
    message = error.format_message().rstrip(".").replace("Value error, ", "") or "missing command"
    if name := getattr(error, "option_name", "") if hasattr(error, "possibilities") else "":
        message = f"unknown option {name!r}{_suggest_option(name, ctx.command.params if ctx is not None else ())}"
    message = message[:1].lower() + message[1:]
    prefix = f"{command_name}: " if command_name else ""
    print_failure(
        f"{prefix}{message}{_dash_argument_hint(error, path)}; see `{path} --help`",
        errors.Code.INVALID_ARGUMENT,
    )
    return int(error.exit_code)


def _suggest_option(name: str, parameters: Sequence[Any]) -> str:
    """Returns a "did you mean" suffix for an unknown option, or "". Leading dashes are ignored, because all options
    share them."""
    typed_name = _OPTION_SUGGESTIONS.get(name, name).lstrip("-")
    best_similarity = 0.0
    suggestion = ""
    for parameter in parameters:
        threshold = (
            _GLOBAL_OPTION_SIMILARITY_MIN
            if getattr(parameter, "rich_help_panel", "") == GLOBAL_OPTIONS_TITLE
            else _LOCAL_OPTION_SIMILARITY_MIN
        )
        for candidate in (flag for flag in parameter.opts if flag.startswith("--")):
            similarity = SequenceMatcher(None, typed_name, candidate.lstrip("-")).ratio()
            if similarity >= threshold and similarity > best_similarity:
                best_similarity, suggestion = similarity, f", did you mean {candidate!r}?"
    return suggestion


def _dash_argument_hint(error: Any, path: str) -> str:
    """Returns a hint on how to pass a key or value that looks like an option, or "" if it does not apply."""
    ctx = getattr(error, "ctx", None)
    if ctx is None or not hasattr(error, "possibilities") or error.option_name.startswith("--"):
        return ""
    names = [str(param.metavar or param.name) for param in ctx.command.params if param.param_type_name == "argument"]
    free_text_names = " or ".join(name for name in names if name in _FREE_TEXT_ARGUMENTS)
    return (
        f"; put -- before a {free_text_names} that starts with a dash: {path} -- {' '.join(names)}"
        if free_text_names
        else ""
    )
