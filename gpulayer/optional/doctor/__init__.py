"""The checks of `gpulayer doctor` that concern the cluster. Those of one host are in runtime/host/diagnosis.py.

A *finding* is the result of one check, with its fix. For example, with `--gpus`, probe_jobs.py runs probes/gpu.py as an
ordinary job, core/diagnosis interprets the output, and report.py prints the findings. Begin with cluster.py.
"""
