#!/bin/sh
# migrate.sh NAMESPACE VM
set -eu
name=$(kubectl create --namespace "$1" --output name -f - <<END
apiVersion: kubevirt.io/v1
kind: VirtualMachineInstanceMigration
metadata: {generateName: $2-}
spec: {vmiName: $2}
END
)
failed_polls=0
while [ $failed_polls -lt 30 ]; do
    if phase=$(kubectl get --namespace "$1" "$name" --output 'jsonpath={.status.phase}'); then
        failed_polls=0
    else
        failed_polls=$((failed_polls + 1))
    fi
    case $phase in
        Succeeded) exit 0 ;;
        Failed) echo "$name has failed" >&2; exit 1 ;;
    esac
    sleep 2
done
echo "cannot read $name; the migration may still be running" >&2
exit 1
