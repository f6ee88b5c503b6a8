"""ssh and pdsh in a job. tests/real_slurm has hosts with distinct addresses, and deepspeed."""


def test_ssh_runs_a_step_on_a_node_of_the_job_and_leaves_the_rest_to_the_hosts_ssh(project):
    # The last directory of the PATH stands for the host's, and its ssh shows what it gets.
    found = project.run("""#!/bin/bash
#SBATCH --nodes=2 --ntasks-per-node=2 --gpus-per-task=1
node=$(scontrol show hostnames | head -1)
echo in | ssh -o BatchMode=yes -p22 $node -q 'cat; echo $CUDA_VISIBLE_DEVICES | tr , "\\n" | wc -l;' exit 7
echo $?
echo 'echo rank ${SLURM_PROCID-none}' | ssh -T $node
pdsh -w $node echo %n
mkdir host; printf '#!/bin/sh\\necho real "$@"' > host/ssh; chmod +x host/ssh
PATH=${PATH%%:*}:$PWD/host
ssh -p 22 elsewhere 'a  b'; ssh git@$node pull; ssh -L 1:a:1 $node; ssh -V
""")
    passed_on = ["-p 22 elsewhere a  b", "git@127.0.0.1 pull", "-L 1:a:1 127.0.0.1", "-V"]
    assert found == ["in", "2", "7", "rank none", "127.0.0.1: 0", *(f"real {each}" for each in passed_on)]
