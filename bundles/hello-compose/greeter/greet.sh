while echo "$GREETING from $BUNDLE_HOST_IP"; do
    sleep 5
done
