"""The names that the help gives to values, where cyclopts knows only their types."""

_OPTIONS_BY_PLACEHOLDER = {
    "DURATION": "--timeout --wait --for --deadline --older-than --half-life --idle-timeout --max-timeout "
    "--max-stop-grace",
    "TIME": "--begin --until",
    "N": "--replica --tail --run --api-port --peer-port --gateway-port --uses --max-gpus --max-priority --max-cpus "
    "--max-queued-jobs --rpm --tpm --concurrency --daily-budget --monthly-budget --outside-budget",
    "SIZE": "--max-memory --max-sandbox --max-kept",
    "HOURS": "--gpu-hours",
    "KEY": "--sort",
    "FILE": "--file --config --token-file --join-secret-file --ca",
    "DIR": "--data-dir",
    "NAME": "--name --owner --user --run-as --engine --model --secret --webhook-secret --signing-secret",
    "NODE": "--node --bootstrap",
    "JOB": "--job",
    "GPU": "--gpu",
    "REF": "--image",
    "REVISION": "--to",
    "TARGET": "--fallback",
    "ADAPTER": "--lora",
    "KIND": "--event",
    "ZONE": "--timezone",
    "ADDRESS": "--bind --advertise",
    "HOST[:PORT]": "--join",
    "URL": "--url --webhook",
    "TOKEN": "--token",
}


def placeholder_of(option: str) -> str:
    for placeholder, options in _OPTIONS_BY_PLACEHOLDER.items():
        if option in options.split():
            return placeholder
    return "TEXT"
