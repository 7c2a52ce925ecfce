"""A node's background duties.

Each duty runs in its own thread, which calls its `step()` repeatedly and pauses whenever that returns False.

    begin      propose the first commands of a new cluster, and of each leader's term
    tick       advance the logical clock
    stamp      correct the state machine's wall-clock time (its stamp) if it is ahead
    delay      shorten the waits of delayed tasks after the leader was suspended
    feed       enqueue pending task rows that the state machine has not received
    schedule   assign tasks to sessions that accept pushed tasks
    project    write events to PostgreSQL
    forget     delete rows that are past their retention period

Only the leader does this work, except that followers trim their backlog in `project`. A node that wrongly
believes it is the leader does no harm.
"""
