"""Each client does what its users do; a table tells what went well. Ends with 1 where something that must work does not.

A client is an object with a name and a method for each of these commands that it knows.
"""

import sys
import time
import traceback
from concurrent.futures import ThreadPoolExecutor

COMMANDS = """
create get list watch merge_patch strategic_patch json_patch replace dry_run apply rollout_status wait follow_logs logs exec
exec_stdin attach run copy port_forward scale describe events explain api_resources can_i whoami label diff edit set_image restart
history undo expose job debug evict cordon drain delete delete_if apply_on_server token secret autoscale quota lease
""".split()
# Changes nodes, which all clients share.
ONE_BY_ONE = "cordon drain".split()
# Makes what the others look at.
FIRST = "create apply wait".split()


def does(client, command, faults):
    """What the table says of a client and a command."""
    known, began = getattr(client, command, None), time.monotonic()
    try:
        if known is None:
            raise NotImplementedError
        known()
        return "yes"
    except NotImplementedError:
        return "-"
    except Exception:
        took = time.monotonic() - began
        faults.append(f"--- {client.name}: {command}, after {took:.1f} s\n{traceback.format_exc(limit=-2)}")
        return "FAILED"


def main(clients, only):
    """All clients do the same at the same time."""
    print(f"{'':16}", *(f"{word:11}" for client in clients for word in client.name.split()[:1]))
    print(f"{'':16}", *(f"{word:11}" for client in clients for word in client.name.split()[1:]))
    faults = []
    for command in [name for name in COMMANDS if not only or name in FIRST + only]:
        with ThreadPoolExecutor(1 if command in ONE_BY_ONE else len(clients)) as threads:
            said = list(threads.map(lambda client: does(client, command, faults), clients))
        print(f"{command.replace('_', ' '):16}", *(f"{word:11}" for word in said), flush=True)
    print("\n".join(faults), end="")
    return len(faults) > 0


if __name__ == "__main__":
    import kr8s_client
    import kube_client
    import kubectl
    import kubernetes_client

    unknown = [name for name in sys.argv[1:] if name not in COMMANDS]
    if unknown:
        sys.exit(f"clients: unknown command '{unknown[0]}' ({' '.join(COMMANDS)})")

    kubectls = kubectl.found()
    if not kubectls:
        sys.exit("clients: no working kubectl is on PATH: run 'scripts/setup.sh clients'")

    others = [kubernetes_client.Client(), kr8s_client.Client(), kube_client.Client()]
    sys.exit(main(kubectls + others, sys.argv[1:]))
