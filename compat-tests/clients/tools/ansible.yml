# Uses every module of community.rabbitmq, once per state. The playbook runs four times: twice with `-e state=present`, then twice with
# `-e state=absent`. Each second run must change nothing, except for the tasks tagged `always_changes`, such as publishing a message.
- hosts: localhost
  gather_facts: false
  vars:
    state: present
    cluster_node: "rabbit@{{ lookup('pipe', 'hostname -s') }}"
  module_defaults:
    community.rabbitmq.rabbitmq_exchange: { vhost: ansible }
    community.rabbitmq.rabbitmq_queue: { vhost: ansible }
    community.rabbitmq.rabbitmq_binding: { vhost: ansible }
  tasks:
    - when: state == "present"
      block:
        - community.rabbitmq.rabbitmq_vhost: { name: ansible, tracing: true }
        - community.rabbitmq.rabbitmq_vhost: { name: traced-no-more, tracing: false }
        - community.rabbitmq.rabbitmq_user:
            user: joe
            password: 'pa$$ "word" ü'
            update_password: always
            tags: monitoring,management
            permissions:
              - { vhost: ansible, configure_priv: "^ansible", read_priv: ".*", write_priv: "" }
              - { vhost: /, configure_priv: "", read_priv: "a\\.c", write_priv: "" }
            topic_permissions:
              - { vhost: ansible, exchange: amq.topic, read_priv: "^{username}", write_priv: "x|y" }
        - community.rabbitmq.rabbitmq_user: { user: guest, tags: administrator, vhost: ansible, configure_priv: ".*", read_priv: ".*", write_priv: ".*" }
        - community.rabbitmq.rabbitmq_user: { user: jane, password: jane }
        - community.rabbitmq.rabbitmq_user_limits: { user: joe, max_connections: 7, max_channels: 70 }
        - community.rabbitmq.rabbitmq_vhost_limits: { vhost: ansible, max_connections: 70, max_queues: 60 }
        - community.rabbitmq.rabbitmq_global_parameter: { name: cluster_name, value: "{{ 'ansible cluster' | to_json }}" }
        - community.rabbitmq.rabbitmq_global_parameter: { name: note, value: "{{ {'a': [1, true, 'ü']} | to_json }}" }
        - community.rabbitmq.rabbitmq_parameter:
            { component: federation-upstream, vhost: ansible, name: up, value: "{{ {'uri': 'amqp://elsewhere', 'expires': 3600000} | to_json }}" }
        - community.rabbitmq.rabbitmq_policy:
            { name: lengths, vhost: ansible, pattern: "^bounded\\.", apply_to: queues, priority: 3, tags: { max-length: 10, overflow: reject-publish } }
        - community.rabbitmq.rabbitmq_policy:
            name: by-api
            vhost: ansible
            pattern: .*
            apply_to: exchanges
            tags: { alternate-exchange: fan }
            login_host: localhost
            login_user: guest
            login_password: guest
        - community.rabbitmq.rabbitmq_plugin: { names: "rabbitmq_management,rabbitmq_prometheus", new_only: true }
        - community.rabbitmq.rabbitmq_feature_flag: { name: quorum_queue, node: "{{ cluster_node }}" }
        - community.rabbitmq.rabbitmq_exchange: { name: fan, type: fanout }
        - community.rabbitmq.rabbitmq_exchange: { name: inner, type: topic, internal: true, auto_delete: true, arguments: { alternate-exchange: fan } }
        - community.rabbitmq.rabbitmq_queue:
            name: "work/ü %2F"
            message_ttl: 60000
            auto_expires: 3600000
            max_length: 100
            max_priority: 5
            dead_letter_exchange: fan
            dead_letter_routing_key: dead
        - community.rabbitmq.rabbitmq_queue: { name: replicated, arguments: { x-queue-type: quorum, x-delivery-limit: 7 } }
        - community.rabbitmq.rabbitmq_queue: { name: history, arguments: { x-queue-type: stream, x-max-age: 24h } }
        - community.rabbitmq.rabbitmq_binding: { name: fan, destination: "work/ü %2F", type: queue }
        - community.rabbitmq.rabbitmq_binding: { name: amq.headers, destination: replicated, type: queue, routing_key: "", arguments: { x-match: all, n: 1 } }
        - community.rabbitmq.rabbitmq_binding: { name: fan, destination: inner, type: exchange, routing_key: "*.info" }
        - community.rabbitmq.rabbitmq_publish:
            { url: "amqp://guest:guest@localhost:5672/ansible", queue: published, durable: true, body: hello, content_type: text/plain, headers: { n: one } }
          tags: always_changes
        - community.rabbitmq.rabbitmq_publish:
            { url: "amqp://guest:guest@localhost:5672/ansible", exchange: fan, routing_key: k, body: hello }
          tags: always_changes
        - community.rabbitmq.rabbitmq_upgrade: { action: "{{ item }}", node: "{{ cluster_node }}" }
          loop: [await_online_quorum_plus_one, await_online_synchronized_mirror, post_upgrade]
          tags: always_changes
        - community.rabbitmq.rabbitmq_upgrade: { action: "{{ item }}", node: "{{ cluster_node }}" }
          loop: [drain, revive]
          tags: always_changes
    - when: state == "absent"
      block:
        - community.rabbitmq.rabbitmq_binding: { name: fan, destination: inner, type: exchange, routing_key: "*.info", state: absent }
        - community.rabbitmq.rabbitmq_binding:
            { name: amq.headers, destination: replicated, type: queue, routing_key: "", arguments: { x-match: all, n: 1 }, state: absent }
        - community.rabbitmq.rabbitmq_binding: { name: fan, destination: "work/ü %2F", type: queue, state: absent }
        - community.rabbitmq.rabbitmq_queue: { name: "{{ item }}", state: absent }
          loop: ["work/ü %2F", replicated, history, published]
        - community.rabbitmq.rabbitmq_exchange: { name: inner, state: absent }
        - community.rabbitmq.rabbitmq_exchange: { name: fan, state: absent }
        - community.rabbitmq.rabbitmq_policy: { name: lengths, vhost: ansible, pattern: .*, tags: {}, state: absent }
        - community.rabbitmq.rabbitmq_policy:
            { name: by-api, vhost: ansible, pattern: .*, tags: {}, state: absent, login_host: localhost, login_user: guest, login_password: guest }
        - community.rabbitmq.rabbitmq_parameter: { component: federation-upstream, vhost: ansible, name: up, state: absent }
        - community.rabbitmq.rabbitmq_global_parameter: { name: note, state: absent }
        - community.rabbitmq.rabbitmq_vhost_limits: { vhost: ansible, state: absent }
        - community.rabbitmq.rabbitmq_user_limits: { user: joe, state: absent }
        - community.rabbitmq.rabbitmq_user: { user: jane, state: absent }
        - community.rabbitmq.rabbitmq_vhost: { name: traced-no-more, state: absent }
