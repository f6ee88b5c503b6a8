---
# Install, extend, reconfigure or upgrade a gpulayer cluster. See docs/operate/fleet.md.
#
#   ansible-playbook -i inventory.yml deploy/ansible/gpulayer.yml
#
# The first play changes nothing. It sorts the hosts into the groups of the later plays, by filter_plugins/fleet.py.
# Those groups are in random order; a pattern that begins with gpulayer has the order of the inventory.

- name: Plan
  hosts: gpulayer
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars_files: [vars.yml]
  tasks:
    - name: Survey the hosts and decide what to do
      ansible.builtin.import_tasks: tasks/plan.yml

- name: Prepare
  hosts: gpulayer_to_found:gpulayer_to_join:gpulayer_to_repair:gpulayer_to_restart:&gpulayer
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars_files: [vars.yml]
  tasks:
    - name: Upload the executable and back up the cluster
      ansible.builtin.import_tasks: tasks/prepare.yml

# These start together, because a member that is down may need the others to elect a leader.
- name: Create the cluster, or start the members that are down
  hosts: gpulayer_to_found:gpulayer_to_repair:&gpulayer
  become: true
  gather_facts: false
  any_errors_fatal: true
  vars_files: [vars.yml]
  tasks:
    - name: Start the daemon
      ansible.builtin.import_tasks: tasks/restart.yml

- name: Restart the followers, one at a time
  hosts: gpulayer:&gpulayer_to_restart
  become: true
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  vars_files: [vars.yml]
  tasks:
    - name: Wait until the cluster can spare this node
      ansible.builtin.import_tasks: tasks/turn.yml

    # Decided at each host's turn, because the leader may have changed since the plan.
    - name: Leave the leader for last
      ansible.builtin.group_by:
        key: gpulayer_last
      changed_when: false
      when: gpulayer_turn.stdout | from_json | gpulayer_leads

    - name: Restart the follower
      ansible.builtin.include_tasks: tasks/restart.yml
      when: "'gpulayer_last' not in group_names"

- name: Restart the leader
  hosts: gpulayer:&gpulayer_last
  become: true
  gather_facts: false
  any_errors_fatal: true
  serial: 1
  vars_files: [vars.yml]
  tasks:
    - name: Wait until the cluster can spare this node
      ansible.builtin.import_tasks: tasks/turn.yml

    - name: Restart the daemon
      ansible.builtin.import_tasks: tasks/restart.yml

- name: Join the new hosts
  hosts: gpulayer:&gpulayer_to_join
  become: true
  gather_facts: false
  vars_files: [vars.yml]
  tasks:
    - name: Join the cluster
      ansible.builtin.import_tasks: tasks/join.yml

- name: Report the hosts that were left out
  hosts: gpulayer
  gather_facts: false
  tasks:
    - name: Fail on a host that could not be surveyed
      ansible.builtin.fail:
        msg: "This host was left out: {{ gpulayer_surveyed.stderr | default('') or gpulayer_surveyed.msg }}"
      when: inventory_hostname not in gpulayer_plan.steps
